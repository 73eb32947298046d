"""The wrong order: the signs of `signs_adamw`, but of the gradients, and AdamW after them."""

from __future__ import annotations

import optax

from experiments.leaderboard.task import Task
from jax_dsgd import compressors, memories, transforms

FAMILY = 'error feedback'
START = {'learning_rate': 0.004}


def method(task: Task, learning_rate: float) -> optax.GradientTransformation:
  mean = transforms.compressed_mean(
    compressors.scaled_sign(),
    axis_name=task.axis_name,
    memory=memories.residual(),
    server=memories.residual(),
  )
  return optax.chain(mean, task.adamw(learning_rate))

"""The largest 1 % of each block of gradients with error feedback, then AdamW."""

from __future__ import annotations

import optax

from experiments.leaderboard.task import Task
from jax_dsgd import compressors, memories, transforms

FAMILY = 'compression'
START = {'learning_rate': 0.004}
COLLECTIVES = ('all-gather',)


def method(task: Task, learning_rate: float) -> optax.GradientTransformation:
  mean = transforms.compressed_mean(
    compressors.block_top_k(0.01),
    axis_name=task.axis_name,
    memory=memories.residual(),
  )
  return optax.chain(mean, task.adamw(learning_rate))

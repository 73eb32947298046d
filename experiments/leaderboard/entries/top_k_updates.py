"""AdamW on each worker, then the largest 1 % of each block of updates with error feedback."""

from __future__ import annotations

import optax

from experiments.leaderboard.task import Task
from jax_dsgd import compressors, memories, transforms

FAMILY = 'compression'
START = {'learning_rate': 0.008}
COLLECTIVES = ('all-gather',)


def method(task: Task, learning_rate: float) -> optax.GradientTransformation:
  mean = transforms.compressed_mean(
    compressors.block_top_k(0.01),
    axis_name=task.axis_name,
    memory=memories.residual(),
  )
  return optax.chain(task.adamw(learning_rate), mean)

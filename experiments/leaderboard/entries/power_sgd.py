"""PowerSGD of rank 4 with error feedback, then AdamW."""

from __future__ import annotations

import optax

from experiments.leaderboard.task import Task
from jax_dsgd import memories, transforms

FAMILY = 'compression'
START = {'learning_rate': 0.008}


def method(task: Task, learning_rate: float) -> optax.GradientTransformation:
  mean = transforms.low_rank_mean(
    4, axis_name=task.axis_name, memory=memories.residual()
  )
  return optax.chain(mean, task.adamw(learning_rate))

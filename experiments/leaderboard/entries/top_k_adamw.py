"""AdamW on each worker, then the largest 1 % of its update in 4 bits, with error feedback."""

from __future__ import annotations

import optax

from experiments.leaderboard.task import Task
from jax_dsgd import algorithms

FAMILY = 'compression'
START = {'learning_rate': 0.008}
COLLECTIVES = ('all-gather',)


def method(task: Task, learning_rate: float) -> optax.GradientTransformation:
  return algorithms.sparse_updates(
    task.adamw(learning_rate), 0.01, axis_name=task.axis_name
  )

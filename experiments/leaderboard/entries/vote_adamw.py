"""AdamW on each worker, then a majority vote on the signs of the updates."""

from __future__ import annotations

import optax

from experiments.leaderboard.task import Task
from jax_dsgd import algorithms, memories

FAMILY = 'sign momentum'
START = {'learning_rate': 0.002}
COLLECTIVES = ('all-to-all', 'all-gather')


def method(task: Task, learning_rate: float) -> optax.GradientTransformation:
  return algorithms.majority_vote(
    task.adamw(1.0),
    task.schedule(learning_rate),
    axis_name=task.axis_name,
    server=memories.residual(),
  )

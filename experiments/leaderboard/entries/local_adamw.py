"""Local steps of AdamW, then a plain average of the models."""

from __future__ import annotations

import optax

from experiments.leaderboard.task import Task
from jax_dsgd import algorithms

FAMILY = 'local steps'
START = {'learning_rate': 0.008}
EXCHANGES = 1


def method(task: Task, learning_rate: float) -> optax.GradientTransformation:
  return algorithms.diloco(
    task.adamw(learning_rate),
    task.period,
    axis_name=task.axis_name,
    outer_rate=1.0,
    outer_momentum=0.0,
  )

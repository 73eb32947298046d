"""DiLoCo: local steps of AdamW, and an outer Nesterov momentum of 0.9."""

from __future__ import annotations

import optax

from experiments.leaderboard.task import Task
from jax_dsgd import algorithms

FAMILY = 'local steps'
START = {'learning_rate': 0.004, 'outer_rate': 0.35}
EXCHANGES = 1


def method(
  task: Task, learning_rate: float, outer_rate: float
) -> optax.GradientTransformation:
  return algorithms.diloco(
    task.adamw(learning_rate),
    task.period,
    axis_name=task.axis_name,
    outer_rate=outer_rate,
  )

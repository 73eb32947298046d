"""Streaming DiLoCo with four fragments, each overlapped with two steps."""

from __future__ import annotations

import optax

from experiments.leaderboard.task import Task
from jax_dsgd import algorithms

FAMILY = 'local steps'
START = {'learning_rate': 0.004, 'outer_rate': 0.7}
EXCHANGES = 4
OVERLAP = 2


def method(
  task: Task, learning_rate: float, outer_rate: float
) -> optax.GradientTransformation:
  return algorithms.streaming_diloco(
    task.adamw(learning_rate),
    task.period,
    axis_name=task.axis_name,
    fragments=EXCHANGES,
    stacked='blocks/*',
    delay=OVERLAP,
    outer_rate=outer_rate,
  )

"""Local steps of AdamW, and an outer step by the sign of a momentum."""

from __future__ import annotations

import optax

from experiments.leaderboard.task import Task
from jax_dsgd import algorithms

FAMILY = 'sign momentum'
START = {'learning_rate': 0.004, 'outer_rate': 4.0, 'horizon': 1.0}
EXCHANGES = 1


def method(
  task: Task, learning_rate: float, outer_rate: float, horizon: float = 49.0
) -> optax.GradientTransformation:
  decay = horizon / (
    1 + horizon
  )  # The momentum's mean age is `horizon` rounds.
  return algorithms.distributed_sign_momentum(
    task.adamw(learning_rate),
    task.schedule(learning_rate),
    task.period,
    axis_name=task.axis_name,
    b1=decay,
    b2=decay,
    outer_rate=outer_rate,
    weight_decay=0.01,
  )

"""SparseLoCo: local steps of Muon, and 1/64 of each pseudo-gradient in 2 bits."""

from __future__ import annotations

import optax

from experiments.leaderboard.task import Task
from jax_dsgd import algorithms

FAMILY = 'local steps'
START = {'learning_rate': 0.016, 'outer_rate': 1.0}
EXCHANGES = 1


def method(
  task: Task, learning_rate: float, outer_rate: float
) -> optax.GradientTransformation:
  return algorithms.sparse_loco(
    task.muon(learning_rate),
    task.period,
    axis_name=task.axis_name,
    outer_rate=outer_rate,
  )

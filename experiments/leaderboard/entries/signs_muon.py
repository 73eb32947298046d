"""Muon on each worker, then scaled signs of its update with error feedback in both directions."""

from __future__ import annotations

import optax

from experiments.leaderboard.task import Task
from jax_dsgd import algorithms, memories

FAMILY = 'error feedback'
START = {'learning_rate': 0.032}
COLLECTIVES = ('all-to-all', 'all-gather')


def method(task: Task, learning_rate: float) -> optax.GradientTransformation:
  return algorithms.compressed_updates(
    task.muon(learning_rate),
    axis_name=task.axis_name,
    server=memories.residual(),
  )

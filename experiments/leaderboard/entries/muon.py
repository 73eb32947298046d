"""Muon with an all-reduce in every step."""

from __future__ import annotations

import optax

from experiments.leaderboard.task import Task
from jax_dsgd import transforms

FAMILY = 'dense'
START = {'learning_rate': 0.016}


def method(task: Task, learning_rate: float) -> optax.GradientTransformation:
  return optax.chain(
    transforms.mean_over(task.axis_name), task.muon(learning_rate)
  )

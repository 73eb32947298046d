"""`local_steps` with its defaults around Muon, at the learning rate of dense Muon."""

from __future__ import annotations

import optax

import jax_dsgd as dsgd
from experiments.leaderboard.task import Task

FAMILY = 'local steps'
START = {'learning_rate': 0.016}
TUNED = False
EXCHANGES = 3


def method(task: Task, learning_rate: float) -> optax.GradientTransformation:
  return dsgd.local_steps(task.muon(learning_rate), axis_name=task.axis_name)

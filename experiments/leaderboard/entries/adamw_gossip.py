"""`gossip` with its defaults around AdamW, at the learning rate of dense AdamW."""

from __future__ import annotations

import optax

import jax_dsgd as dsgd
from experiments.leaderboard.task import Task

FAMILY = 'gossip'
START = {'learning_rate': 0.016}
TUNED = False


def method(task: Task, learning_rate: float) -> optax.GradientTransformation:
  return dsgd.gossip(task.adamw(learning_rate), axis_name=task.axis_name)

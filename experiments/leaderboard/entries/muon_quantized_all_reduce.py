"""`quantized_all_reduce` around Muon, at the learning rate of dense Muon."""

from __future__ import annotations

import optax

import jax_dsgd as dsgd
from experiments.leaderboard.task import Task

FAMILY = 'error feedback'
START = {'learning_rate': 0.016}
TUNED = False


def method(task: Task, learning_rate: float) -> optax.GradientTransformation:
  return dsgd.quantized_all_reduce(
    task.muon(learning_rate), axis_name=task.axis_name
  )

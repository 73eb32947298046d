"""MuLoCo: local steps of Muon, and the scaled signs of pseudo-gradients with error feedback."""

from __future__ import annotations

import optax

from experiments.leaderboard.task import Task
from jax_dsgd import algorithms, compressors, memories, transforms

FAMILY = 'local steps'
START = {'learning_rate': 0.016, 'outer_rate': 0.9, 'horizon': 2.0}
EXCHANGES = 1


def method(
  task: Task, learning_rate: float, outer_rate: float, horizon: float
) -> optax.GradientTransformation:
  mean = transforms.compressed_mean(
    compressors.scaled_sign(),
    axis_name=task.axis_name,
    memory=memories.residual(),
    server=memories.residual(),
  )
  return algorithms.muloco(
    task.schedule(learning_rate),
    task.period,
    axis_name=task.axis_name,
    hidden='blocks/*',
    outer_rate=outer_rate,
    outer_momentum=horizon / (1 + horizon),
    mean=mean,
  )

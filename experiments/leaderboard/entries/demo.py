"""DeMo, which sends 1/128 of the cosine transform of each worker's momentum."""

from __future__ import annotations

import optax

from experiments.leaderboard.task import Task
from jax_dsgd import algorithms

FAMILY = 'compression'
START = {'learning_rate': 0.008}


def method(task: Task, learning_rate: float) -> optax.GradientTransformation:
  return algorithms.demo(task.schedule(learning_rate), axis_name=task.axis_name)

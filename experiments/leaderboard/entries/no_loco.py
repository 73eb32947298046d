"""NoLoCo: local steps of AdamW, then gossip in random pairs with an outer momentum."""

from __future__ import annotations

import optax

from experiments.leaderboard.task import Task
from jax_dsgd import algorithms, topologies

FAMILY = 'gossip'
START = {'learning_rate': 0.008, 'outer_rate': 0.7}
COLLECTIVES = ('send',)
EXCHANGES = 1


def method(
  task: Task, learning_rate: float, outer_rate: float
) -> optax.GradientTransformation:
  pairs = topologies.random_pairs(task.workers, 16, seed=0)
  return algorithms.no_loco(
    task.adamw(learning_rate),
    pairs,
    task.period,
    axis_name=task.axis_name,
    outer_rate=outer_rate,
  )

"""AdamW on each worker, then gossip on a ring with scaled signs, as in CHOCO-SGD."""

from __future__ import annotations

import optax

from experiments.leaderboard.task import Task
from jax_dsgd import algorithms, compressors, topologies

FAMILY = 'gossip'
START = {'learning_rate': 0.016}
COLLECTIVES = ('send',)


def method(task: Task, learning_rate: float) -> optax.GradientTransformation:
  return algorithms.gossip(
    task.adamw(learning_rate),
    topologies.ring(task.workers),
    compressors.scaled_sign(),
    axis_name=task.axis_name,
    consensus_rate=0.8,
  )

"""A step of AdamW, then gossip with one peer of the exponential graph."""

from __future__ import annotations

import optax

from experiments.leaderboard.task import Task
from jax_dsgd import topologies, transforms

FAMILY = 'gossip'
START = {'learning_rate': 0.008}
COLLECTIVES = ('send',)


def method(task: Task, learning_rate: float) -> optax.GradientTransformation:
  graph = topologies.one_peer_exponential(task.workers)
  mix = transforms.mix_neighbors(graph, axis_name=task.axis_name)
  return optax.chain(task.adamw(learning_rate), mix)

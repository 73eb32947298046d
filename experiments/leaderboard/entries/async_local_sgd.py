"""Asynchronous local steps of AdamW, with delayed Nesterov momentum on a server."""

from __future__ import annotations

from experiments.leaderboard.task import Task
from jax_dsgd import servers

FAMILY = 'asynchronous'
START = {'learning_rate': 0.004, 'outer_rate': 0.35}


def method(
  task: Task, learning_rate: float, outer_rate: float
) -> servers.ParameterServer:
  return servers.async_local_sgd(
    task.adamw(learning_rate), task.workers, outer_rate=outer_rate
  )

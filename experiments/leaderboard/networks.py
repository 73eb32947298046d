"""Three described networks, and the simulated seconds of a run on them."""

from __future__ import annotations

import functools
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from experiments.leaderboard.entry import Entry
from experiments.leaderboard.task import Task
from jax_dsgd import clusters, planning, simulation


class Network(NamedTuple):
  """Equal links, with seconds of latency and bytes per second."""

  latency: float
  bandwidth: float


NETWORKS = {
  'data center': Network(latency=2e-5, bandwidth=10e9 / 8),
  'regional': Network(latency=1e-3, bandwidth=100e6 / 8),
  'internet': Network(latency=20e-3, bandwidth=10e6 / 8),
}
REPLAYED = (
  'regional'  # orders the pushes on which a parameter server is trained
)
STEP = clusters.log_normal(0.004, 0.1)  # a worker's time for one step
_DIRECT = ('all-to-all', 'send')  # The other collectives go around a ring.


def seconds(
  entry: Entry,
  task: Task,
  network: Network,
  link_bytes: int,
  seed: int,
  collectives: Sequence[str],
) -> np.ndarray:
  """Returns the simulated seconds at each evaluation, with these collectives per exchange."""
  if entry.family == 'asynchronous':
    trace, evaluated = pushes(task, network, link_bytes // task.rounds, seed)
    return trace.seconds[evaluated]

  # Workers wait for the slowest before each exchange.
  exchanges = round(task.rounds * (entry.exchanges or task.period))
  durations = _step_seconds(task.workers, task.steps, seed)
  compute = durations.reshape(task.workers, exchanges, -1).sum(2).max(0)

  latency = sum(_latency(x, task.workers, network) for x in collectives)
  transfer = latency + link_bytes / exchanges / network.bandwidth
  exposed = max(transfer - entry.overlap * STEP.mean, 0)
  return np.cumsum((compute + exposed).reshape(task.evaluations, -1).sum(1))


def pushes(
  task: Task, network: Network, nbytes: int, seed: int
) -> tuple[simulation.EventTrace, np.ndarray]:
  """Simulates a parameter server that gets `task.period` steps per push.

  Returns:
    The trace, and the events after which as many steps are done as a
    synchronous run has at its evaluations.
  """
  count = task.workers * task.rounds
  # Half a round lets equal workers continue from the same model, as in the paper.
  grace = task.period * STEP.mean / 2
  trace = simulation.simulate_events(
    clusters.uniform(task.workers, law=STEP, **network._asdict()),
    simulation.dynamic_local_updates(
      task.period, least=task.period, grace=grace
    ),
    events=2 * count + task.workers,  # at most one pull per push
    up_bytes=nbytes,
    down_bytes=nbytes,
    seed=seed,
  )
  span = count // task.evaluations
  return trace, np.flatnonzero(trace.pushes)[span - 1 : count : span]


@functools.cache
def _step_seconds(workers: int, steps: int, seed: int) -> np.ndarray:
  """Returns the compute times, [workers, steps]."""
  cluster = clusters.uniform(workers, law=STEP)
  samplers = cluster.samplers(np.random.SeedSequence(seed))
  return np.array([[x(0.0, 1) for _ in range(steps)] for x in samplers])


def _latency(kind: str, workers: int, network: Network) -> float:
  """Returns the seconds of a collective without bytes, with the hops that Gloo takes."""
  kind = 'collective-permute' if kind in _DIRECT else kind
  return planning.ring_seconds(kind, 0, workers, **network._asdict())

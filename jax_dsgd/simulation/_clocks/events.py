"""The clock of a parameter server: workers push, wait where the policy says so, and pull."""

from __future__ import annotations

import heapq
import math
from typing import NamedTuple

import numpy as np

from jax_dsgd import checks, clusters
from jax_dsgd.simulation._policies.policy import (
  Policy,
  View,
  check_horizon,
  check_plays,
  check_seconds,
  check_task,
  new_progress,
)
from jax_dsgd.simulation._traces.event_trace import EventTrace


def simulate_events(
  cluster: clusters.Cluster,
  policy: Policy,
  *,
  events: int | None = None,
  until: float | None = None,
  seed: int = 0,
  up_bytes: float = 0.0,
  down_bytes: float = 0.0,
  batch: int = 1,
) -> EventTrace:
  """Simulates the workers of a parameter server, each at its own speed.

  Every worker pulls at time 0. It computes the task of `policy.amount` and
  pushes the result. It pulls again when `policy.resumes` names it: at once, or
  after a push of another worker. Simultaneous pushes are applied in the order
  of workers. The availability of the cluster is not used; it is for rounds.

  Args:
    cluster: its laws give compute times, and its server links give message
      times.
    policy: who waits for whom, such as `asp()`.
    events: the number of events, including the first pulls. Give either this or
      `until`.
    until: the simulated seconds at which the simulation ends.
    seed: the seed of machines and policy. The machines are the same under every
      policy.
    up_bytes: bytes per push.
    down_bytes: bytes per pull.
    batch: examples of a nominal batch, the unit in which laws count work.

  Returns:
    The trace of the events.

  Raises:
    ValueError: an impossible argument, an impossible decision of the policy, or
      a deadlock.

  >>> trace = simulate_events(clusters.with_stragglers(2, fraction=0.5), Policy('free'), until=10)
  >>> trace
  EventTrace(events=14, workers=2, seconds=10)
  >>> np.bincount(trace.worker[trace.pushes]).tolist()  # the second worker is five times slower
  [10, 2]
  """
  clusters.require_cluster('simulate_events', cluster)
  check_plays(policy, 'events')
  max_events, end = check_horizon('events', events, until)
  up_bytes = checks.number('simulate_events: up_bytes', up_bytes, at_least=0)
  down_bytes = checks.number(
    'simulate_events: down_bytes', down_bytes, at_least=0
  )
  batch = checks.integer('simulate_events: batch', batch)
  seed = checks.integer('simulate_events: seed', seed, at_least=0)

  run = _Run(
    cluster,
    policy,
    seed=seed,
    batch=batch,
    up_bytes=up_bytes,
    down_bytes=down_bytes,
  )
  rows = run.simulate(max_events, end)
  table = np.array(rows, np.float64)  # [events, fields]
  columns = dict(zip(_Event._fields, table.T, strict=True))
  return EventTrace(**columns, workers=cluster.size)


class _Event(NamedTuple):
  """One row of an `EventTrace`."""

  seconds: float
  worker: int
  shard: int
  started: float
  pushes: bool = False
  pulls: bool = False
  staleness: int = 0
  steps: int = 0
  examples: int = 0


class _Work(NamedTuple):
  """What a worker computes now."""

  steps: int
  examples: int
  shard: int
  started: float
  seconds: float
  version: int  # updates that the server had applied at the pull


class _Run:
  """The state of one simulation."""

  def __init__(
    self,
    cluster: clusters.Cluster,
    policy: Policy,
    *,
    seed: int,
    batch: int,
    up_bytes: float,
    down_bytes: float,
  ):
    machines, decisions = np.random.SeedSequence(seed).spawn(2)
    self.policy = policy
    self.progress = new_progress(cluster.size)
    self.view = View(
      cluster, batch, np.random.default_rng(decisions), self.progress
    )
    self.view.memory = policy.memory(self.view)
    self.samplers = cluster.samplers(machines)
    self.push_seconds = _message_seconds(cluster, up_bytes)
    self.pull_seconds = _message_seconds(cluster, down_bytes)
    self.version = 0  # updates that the server has applied
    self.work: dict[int, _Work] = {}  # of the workers that compute
    # a heap of (time of the push, worker)
    self.arrivals: list[tuple[float, int]] = []

  def simulate(self, max_events: float, end: float) -> list[_Event]:
    """Returns the events up to a number of them, or up to a time."""
    workers = self.view.workers
    rows = []
    for worker in range(workers):
      rows.append(_Event(0.0, worker, shard=worker, started=0.0, pulls=True))
      self.begin(worker, 0.0)

    while len(rows) < max_events:
      if not self.arrivals:
        raise ValueError(
          f'{self.policy.name}: deadlock at {self.view.time:g} s, all {workers} workers wait'
        )
      now, worker = heapq.heappop(self.arrivals)
      if now > end:
        break

      # The worker pushes, and the policy names those that pull and continue.
      self.view.time = now
      work = self.push(worker)
      resumed = self.policy.resumes(self.view, worker)
      rows.append(
        _Event(
          now,
          worker,
          shard=work.shard,
          started=work.started,
          pushes=True,
          pulls=worker in resumed,
          staleness=self.version - 1 - work.version,
          steps=work.steps,
          examples=work.examples,
        )
      )
      for other in resumed:
        if not 0 <= other < workers or other in self.work:
          raise ValueError(
            f'{self.policy.name}: resumes must name workers that wait, got {other}'
          )
        self.begin(other, now)
        if other != worker:
          rows.append(_Event(now, other, shard=other, started=now, pulls=True))
    return rows[: int(min(max_events, len(rows)))]

  def begin(self, worker: int, now: float) -> None:
    """Lets a worker pull and begin its next task."""
    name = self.policy.name
    task = self.policy.amount(self.view, worker)
    steps, examples, shard = check_task(name, self.view, worker, task)
    start = now + self.pull_seconds[worker]
    seconds = self.samplers[worker](start, steps * examples / self.view.batch)
    check_seconds(name, worker, start, seconds)
    self.work[worker] = _Work(
      steps, examples, shard, start, seconds, self.version
    )

    arrival = start + seconds + self.push_seconds[worker]
    self.progress.started[worker] = start
    self.progress.arrivals[worker] = arrival
    heapq.heappush(self.arrivals, (arrival, worker))

  def push(self, worker: int) -> _Work:
    """Applies a worker's push to the server, and returns the work behind it."""
    work = self.work.pop(worker)
    self.version += 1
    progress = self.progress
    progress.counts[worker] += 1
    progress.seconds[worker] = work.seconds
    progress.busy[worker] += work.seconds
    progress.batches[worker] += work.steps * work.examples / self.view.batch
    progress.arrivals[worker] = math.inf
    return work


def _message_seconds(cluster: clusters.Cluster, nbytes: float) -> list[float]:
  """Returns the seconds of a message between each worker and the server; 0 without bytes."""
  return [
    cluster.server_seconds(w, nbytes) if nbytes else 0.0
    for w in range(cluster.size)
  ]

"""The scheduler of a parameter server: workers push, wait where the policy says so, and pull."""

from __future__ import annotations

import dataclasses
import math
from typing import Any

import numpy as np

from jax_dsgd import clusters
from jax_dsgd.simulation._policies.policy import (
  LATER,
  Assignment,
  Deadline,
  Policy,
  View,
  assign,
  new_progress,
)
from jax_dsgd.simulation._traces.event_trace import EventTrace


@dataclasses.dataclass(slots=True)
class _Event:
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


class EventScheduler:
  """Applies a policy to the workers of a parameter server, and records their trace.

  Each method that returns workers names those that may `begin` now.

  Attributes:
    deadline: the time at which to call `expire`; inf without one.
    version: the number of pushes so far.
    waiting: the workers that the policy holds back.

  >>> from jax_dsgd import simulation
  >>> scheduler = EventScheduler(clusters.uniform(2), simulation.bsp())
  >>> [scheduler.begin(worker, 0.0).steps for worker in (0, 1)]
  [1, 1]
  >>> scheduler.arrive(1, 0.5, 0.5), scheduler.arrive(0, 2.0, 2.0)
  ([], [0, 1])
  """

  def __init__(
    self,
    cluster: clusters.Cluster,
    policy: Policy,
    *,
    seed: int = 0,
    batch: int = 1,
  ):
    _, decisions = np.random.SeedSequence(seed).spawn(2)
    self._policy = policy
    self._progress = new_progress(cluster.size)
    self._view = View(
      cluster, batch, np.random.default_rng(decisions), self._progress
    )
    self._view.memory = policy.memory(self._view)
    self._events: list[_Event] = []
    self._pushed: _Event | None = (
      None  # The newest push, until its worker pulls
    )
    self._pulls: dict[int, _Event] = {}  # The newest pull of each worker
    # Of the workers that compute, with the version that they pulled
    self._work: dict[int, tuple[Assignment, int]] = {}
    self._lost: list[int] = []
    self.deadline = math.inf
    self.version = 0
    self.waiting: set[int] = set()

  def __len__(self) -> int:
    return len(self._events)

  def begin(self, worker: int, now: float) -> Assignment:
    """Lets a worker pull. Until its first push it gets the initial parameters, of time 0."""
    task = assign(self._policy, self._view, worker)
    is_first = not self._progress.batches[worker]
    pull = self._pushed
    if is_first and worker in self._pulls:
      pull = self._pulls[worker]
    elif pull is None or (pull.worker, pull.seconds) != (worker, now):
      time = 0.0 if is_first else now
      pull = _Event(time, worker, shard=worker, started=time)
      self._events.append(pull)
    pull.pulls = True
    self._pulls[worker] = pull
    self._work[worker] = (task, 0 if is_first else self.version)
    self.expect(worker, now, LATER)
    return task

  def expect(self, worker: int, start: float, arrival: float) -> None:
    """Notes when work starts and arrives, which a simulator knows in advance."""
    self._progress.started[worker] = start
    self._progress.arrivals[worker] = arrival

  def arrive(self, worker: int, now: float, seconds: float) -> list[int]:
    """Records a push whose computation took some seconds."""
    task, pulled = self._work.pop(worker)
    progress = self._progress
    self._pushed = _Event(
      now,
      worker,
      shard=task.shard,
      started=progress.started[worker],
      pushes=True,
      staleness=self.version - pulled,
      steps=task.steps,
      examples=task.examples,
    )
    self._events.append(self._pushed)
    self.version += 1
    self._view.time = now
    progress.seconds[worker] = seconds
    progress.busy[worker] += seconds
    progress.batches[worker] += task.steps * task.examples / self._view.batch
    progress.arrivals[worker] = math.inf
    return self._ask(worker) + self._excuse_lost()

  def expire(self, now: float) -> list[int]:
    """Lets all workers that wait continue, at the policy's deadline."""
    self._view.time = now
    return self._release(sorted(self.waiting))

  def cancel(self, worker: int) -> None:
    """Drops the work of a worker. The trace forgets a pull that led to no push."""
    if self._work.pop(worker, None) and self._progress.batches[worker]:
      self._pulls[worker].pulls = False
    self._progress.arrivals[worker] = math.inf

  def lose(self, worker: int, now: float) -> list[int]:
    """Cancels the work of a worker, for which nobody waits until it rejoins."""
    self.cancel(worker)
    self._view.time = now
    self._progress.lost[worker] = True
    self._lost = np.flatnonzero(self._progress.lost).tolist()
    return self._excuse_lost()

  def rejoin(self, worker: int) -> list[int]:
    """Takes back a worker that has no work."""
    self._progress.lost[worker] = False
    self._lost = np.flatnonzero(self._progress.lost).tolist()
    return ([] if worker in self.waiting else [worker]) + self._excuse_lost()

  def trace(self, events: int | None = None) -> EventTrace:
    """Returns the trace so far, or its first events."""
    rows = [x for x in self._events if x.pushes or x.pulls][:events]
    columns: Any = {
      name: [getattr(row, name) for row in rows] for name in EventTrace.dtypes
    }
    return EventTrace(**columns, workers=self._view.workers)

  def require_progress(self) -> None:
    """Raises `ValueError` if all workers wait for each other."""
    if len(self.waiting) == self._view.workers and self.deadline == math.inf:
      raise ValueError(
        f'{self._policy.name}: deadlock at {self._view.time:g} s, '
        f'all {self._view.workers} workers wait'
      )

  def _ask(self, worker: int) -> list[int]:
    """Counts a step of a worker, and asks the policy who continues."""
    self._progress.counts[worker] += 1
    self.waiting.add(worker)
    answer = self._policy.resumes(self._view, worker)
    if isinstance(answer, Deadline):
      self.deadline = max(answer.time, self._view.time)
      return []
    return self._release(answer)

  def _release(self, workers: list[int]) -> list[int]:
    for worker in workers:
      if worker not in self.waiting:
        raise ValueError(
          f'{self._policy.name}: resumes must name workers that wait, got {worker}'
        )
      self.waiting.remove(worker)
    if not self.waiting:
      self.deadline = math.inf
    return [worker for worker in workers if worker not in self._lost]

  def _excuse_lost(self) -> list[int]:
    """Counts steps for lost workers, so that none of them is the slowest."""
    resumed = []
    counts = self._progress.counts
    while 0 < len(self._lost) < counts.size:
      slowest = np.delete(counts, self._lost).min()
      behind = [
        w for w in self._lost if counts[w] < slowest and w not in self.waiting
      ]
      if not behind:
        break
      resumed += self._ask(behind[0])
    return resumed

"""The scheduler of rounds whose arrivals become known one at a time."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Callable
from typing import Any

import numpy as np

from jax_dsgd import clusters
from jax_dsgd.simulation._policies.policy import (
  LATER,
  Assignment,
  Groups,
  Policy,
)
from jax_dsgd.simulation._schedulers import rounds
from jax_dsgd.simulation._traces.round_trace import RoundTrace

Row = dict[str, Any]


@dataclasses.dataclass
class _Work:
  """What is known of a task that has begun."""

  steps: int
  examples: int
  start: float
  arrival: float = LATER
  seconds: float = 0.0


class RoundScheduler:
  """Applies a policy of rounds to workers whose arrival times are not known in advance.

  Tell it what happens with `arrive`, `lose` and `rejoin`. Then call `poll` until
  it returns None, and again by its `deadline`. It calls `begin(task)` when a worker
  is to begin, and `stop(worker, steps)` when one is to report once it has done so
  many steps; 0 cancels the work.

  Workers may be in up to `overlap` different rounds. With 1, nobody begins before
  the previous round has ended, as a server requires.

  Attributes:
    deadline: the time by which to poll again; inf if only an arrival matters.
    rows: those of the trace, for the rounds that have ended.
    open_rows: provisional rows of later rounds, which have released some workers.

  >>> from jax_dsgd import simulation
  >>> scheduler = RoundScheduler(
  ...   clusters.uniform(2), simulation.fastest(1),
  ...   begin=lambda task: print('begin', task.worker),
  ...   stop=lambda worker, steps: print('stop', worker))
  >>> scheduler.poll(0.0)
  begin 0
  begin 1
  >>> scheduler.arrive(1, 0.4, seconds=0.4, steps=1)
  >>> scheduler.poll(0.4)['active'].tolist()
  stop 0
  [False, True]
  """

  def __init__(
    self,
    cluster: clusters.Cluster,
    policy: Policy,
    *,
    begin: Callable[[Assignment], object],
    stop: Callable[[int, int], object],
    seed: int = 0,
    batch: int = 1,
    overlap: int = 1,
  ):
    self._rounds = rounds.Rounds(cluster, policy, seed=seed, batch=batch)
    self._view = self._rounds.view
    self._availability = rounds.available_workers(cluster, seed)
    self._begin = begin
    self._stop = stop
    self._overlap = overlap
    self._work: dict[tuple[int, int], _Work] = {}  # by (first round, worker)
    self._running: dict[int, int] = {}  # from a worker to its first round
    self._lost = np.zeros(cluster.size, bool)
    self._last_loss = 0.0
    # Of each open round: who is available, and who is lost
    self._masks: dict[int, tuple[np.ndarray, np.ndarray]] = {}
    self._journal: list[np.ndarray] = []
    self.deadline = math.inf
    self.rows: list[Row] = []
    self.open_rows: list[Row] = []

  def arrive(
    self, worker: int, now: float, *, seconds: float, steps: int
  ) -> None:
    """Records that a worker has delivered some steps, which took it some seconds."""
    work = self._work[self._running.pop(worker), worker]
    work.arrival = now
    work.seconds = seconds
    work.steps = steps

  def lose(self, worker: int, now: float) -> None:
    """Drops the running work of a worker, for which nobody waits until it rejoins."""
    if worker in self._running:
      del self._work[self._running.pop(worker), worker]
    self._last_loss = now
    self._lost[worker] = True
    for _, lost in self._masks.values():
      lost[worker] = True

  def rejoin(self, worker: int) -> None:
    """Takes a worker back, from the newest open round on."""
    self._lost[worker] = False
    if self._masks:
      self._masks[max(self._masks)][1][worker] = False

  def poll(self, now: float) -> Row | None:
    """Starts and stops what is due; returns the row of the oldest open round if it has ended."""
    roll_back = self._rounds.saved()
    self.deadline = math.inf
    self.open_rows = []
    while len(self.open_rows) < self._overlap:
      row, ends, known = self._decide(now)
      # Without lost workers, a round in which no work ends is simply idle.
      lost = self._view.lost
      has_work = np.isfinite(self._view.arrivals).any()
      is_stalled = not ends.size and (lost.all() or lost.any() and has_work)
      if not (self.open_rows or is_stalled or (ends > now).any()):
        return self._commit(row, known)
      timed = ends[(ends > now) & (ends < math.sqrt(LATER))]
      self.deadline = timed.min(initial=self.deadline)
      if not (ends <= now).any():
        break
      self.open_rows.append(row)
    roll_back()
    return None

  def trace(self) -> RoundTrace:
    """Returns the trace of the rounds that have ended."""
    return rounds.as_trace(self.rows, self._view.workers)

  def journal(self) -> np.ndarray:
    """Returns what the policy knew in each of these rounds, for `restore`."""
    return np.array(self._journal)

  def restore(self, journal: np.ndarray) -> None:
    """Repeats the decisions of a journal. Work that no round has used begins again."""
    for known in journal:
      self._work = {}
      for worker, values in enumerate(known.tolist()):
        self._last_loss, self._lost[worker], began, steps, size, *times = values
        if steps:
          self._work[int(began), worker] = _Work(int(steps), int(size), *times)
      self._commit(self._decide(-math.inf)[0], known)
    self._work = {}
    self._lost[:] = False

  def _decide(self, now: float) -> tuple[Row, np.ndarray, np.ndarray]:
    """Plays the next round; returns its row, the ends of work, and its part of the journal."""
    view = self._view
    t = view.round
    if t not in self._masks:
      self._masks[t] = (next(self._availability), self._lost.copy())
    up, lost = self._masks[t]
    self._rounds.progress.lost[:] = lost
    begins = self._rounds.open(up & ~lost)
    known = np.zeros((view.workers, 8))
    known[:, 0] = self._last_loss
    known[:, 1] = lost
    for worker in range(view.workers):
      if view.arrivals[worker] < math.inf:
        task = self._rounds.tasks[worker]
      elif begins[worker] or (t, worker) in self._work:
        task = self._rounds.begin(worker)
      else:
        continue
      known[worker, 2:] = self._expect(task, now)

    # What a worker delivered before it was lost still counts.
    self._rounds.progress.lost[:] &= np.isinf(view.arrivals)
    groups, row = self._rounds.decide(up & ~view.lost)
    row['seconds'] = view.time = max(view.time, self._last_loss)
    if groups.staleness is not None:  # Groups use stale models of absent ones.
      row['staleness'] = np.asarray(groups.staleness)
    self._stop_running(groups, row, now)
    return row, groups.ends[np.isfinite(row['started'])], known

  def _expect(self, task: Assignment, now: float) -> tuple[float, ...]:
    """Starts a task if it is due, and shows the policy what is known of it."""
    view = self._view
    worker = task.worker
    if (task.round, worker) not in self._work:
      task = dataclasses.replace(task, round=view.round)
    work = self._work.get((task.round, worker))
    if work is None and view.lost[worker]:
      self._rounds.progress.arrivals[worker] = math.inf
      return (0.0,)
    if work is None:
      free = self._rounds.free[worker]
      seconds = view.pace[worker] * task.steps * task.examples / view.batch
      work = _Work(task.steps, task.examples, max(free, now), seconds=seconds)
      if free <= now:
        self._work[task.round, worker] = work
        self._running[worker] = task.round
        self._begin(task)
    self._rounds.expect(
      dataclasses.replace(task, steps=work.steps, examples=work.examples),
      start=work.start,
      arrival=work.arrival,
      seconds=work.seconds,
    )
    return (task.round, *vars(work).values())

  def _stop_running(self, groups: Groups, row: Row, now: float) -> None:
    """Cancels work whose end has passed, and interrupts work that needs fewer steps."""
    steps = self._view.steps
    for worker, began in list(self._running.items()):
      if began >= self._view.round or np.isnan(row['started'][worker]):
        continue  # It belongs to another round.
      if began != self._rounds.first_round[worker]:
        continue
      if groups.ends[worker] <= now:
        del self._running[worker]
        self._stop(worker, 0)
      elif groups.steps is not None and groups.steps[worker] < steps[worker]:
        self._stop(worker, max(int(groups.steps[worker]), 1))
    row['steps'] = np.where(row['active'], steps, 0)  # As delivered

  def _commit(self, row: Row, known: np.ndarray) -> Row:
    del self._masks[len(self.rows)]
    for worker in np.flatnonzero(np.isfinite(row['started'])).tolist():
      self._work.pop((self._rounds.tasks[worker].round, worker), None)
    self.rows.append(row)
    self._journal.append(known)
    return row

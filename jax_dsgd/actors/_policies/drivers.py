"""Drivers: they tell a scheduler what happens in a pool, and carry out its answers."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import numpy as np

from jax_dsgd import clusters, simulation
from jax_dsgd.actors._policies import fitting
from jax_dsgd.actors._policies.flows.flow import Flow
from jax_dsgd.actors._policies.pools.pool import Result

Delay = Callable[[simulation.Assignment], float]


class RoundDriver:
  """Runs rounds. A step is a row of the trace."""

  def __init__(
    self,
    flow: Any,
    cluster: clusters.Cluster,
    policy: simulation.Policy,
    delay: Delay,
  ):
    job = flow.program.job
    self.flow = flow
    self._policy = policy
    self._delay = delay
    self._scheduler = simulation.RoundScheduler(
      cluster,
      policy,
      begin=self._begin,
      stop=flow.pool.stop,
      seed=job.seed,
      batch=job.batch_size,
      overlap=flow.overlap,
    )
    self.trace = self._scheduler.trace
    self.journal = self._scheduler.journal
    self.restore = self._scheduler.restore

  def steps(self) -> Iterator[None]:
    """Trains without end, and yields after each step."""
    pool = self.flow.pool
    scheduler = self._scheduler
    while True:
      while (row := scheduler.poll(pool.now())) is not None:
        t = len(scheduler.rows) - 1
        fitting.check_round(self.flow.program, self._policy, scheduler.rows, t)
        self.flow.commit(t, row)
        yield
      for event in pool.wait(scheduler.deadline):
        if isinstance(event, Result):
          self.flow.add(event)
          scheduler.arrive(
            event.task.worker,
            pool.now(),
            seconds=event.report.seconds,
            steps=event.report.steps,
          )
        elif event.is_up:
          scheduler.rejoin(event.worker)
        else:
          scheduler.lose(event.worker, pool.now())

  def _begin(self, task: simulation.Assignment) -> None:
    # A trace of rounds has no shards.
    task = dataclasses.replace(task, shard=task.worker)
    order = self.flow.order(task, self._scheduler.open_rows)
    self.flow.pool.submit(order, self._delay(task))


# The calls of an `EventScheduler`, as journals number them
_BEGIN, _ARRIVE, _EXPIRE, _LOSE, _REJOIN, _CANCEL = range(6)


class PushDriver:
  """Runs a parameter server. A step is a push."""

  def __init__(
    self,
    flow: Flow,
    cluster: clusters.Cluster,
    policy: simulation.Policy,
    delay: Delay,
  ):
    job = flow.program.job
    self.flow = flow
    self._delay = delay
    self._scheduler = simulation.EventScheduler(
      cluster, policy, seed=job.seed, batch=job.batch_size
    )
    self._journal: list[tuple[float, ...]] = []
    self.trace = self._scheduler.trace

  def journal(self) -> np.ndarray:
    """Returns all calls of the scheduler, from which the policy's state follows."""
    return np.array(self._journal)

  def restore(self, journal: np.ndarray) -> None:
    """Repeats the calls of a journal, and drops the work that was running."""
    for call, worker, now, seconds in journal.tolist():
      self._tell(int(call), int(worker), now, seconds)
    for worker in range(self.flow.size):
      self._tell(_CANCEL, worker)
      self._tell(_REJOIN, worker)

  def steps(self) -> Iterator[None]:
    """Trains without end, and yields after each step."""
    pool = self.flow.pool
    scheduler = self._scheduler
    free = set(range(self.flow.size)) - scheduler.waiting
    self._begin(sorted(free), pool.now())
    while True:
      scheduler.require_progress()
      events = pool.wait(scheduler.deadline)
      if not events and pool.now() >= scheduler.deadline:
        self._expire(pool.now())
      for event in events:
        now = pool.now()
        if now > scheduler.deadline:
          self._expire(now)
        if isinstance(event, Result):
          self.flow.add(event)
          seconds = event.report.seconds
          self._begin(self._tell(_ARRIVE, event.task.worker, now, seconds), now)
          yield
        else:
          call = _REJOIN if event.is_up else _LOSE
          self._begin(self._tell(call, event.worker, now), now)

  def _expire(self, now: float) -> None:
    self._begin(self._tell(_EXPIRE, 0, now), now)

  def _begin(self, workers: Iterable[int], now: float) -> None:
    for worker in workers:
      task = self._tell(_BEGIN, worker, now)
      self.flow.pool.submit(self.flow.order(task), self._delay(task))

  def _tell(
    self, call: int, worker: int, now: float = 0.0, seconds: float = 0.0
  ) -> Any:
    self._journal.append((call, worker, now, seconds))
    scheduler = self._scheduler
    return {
      _BEGIN: lambda: scheduler.begin(worker, now),
      _ARRIVE: lambda: scheduler.arrive(worker, now, seconds),
      _EXPIRE: lambda: scheduler.expire(now),
      _LOSE: lambda: scheduler.lose(worker, now),
      _REJOIN: lambda: scheduler.rejoin(worker),
      _CANCEL: lambda: scheduler.cancel(worker),
    }[call]()


def journal_of(trace: simulation.EventTrace) -> np.ndarray:
  """Returns the journal of a run without a policy, of which only the trace is stored."""
  calls = []
  for e, (worker, now) in enumerate(
    zip(trace.worker, trace.seconds, strict=True)
  ):
    if trace.pushes[e]:
      calls.append((_ARRIVE, worker, now, now - trace.started[e]))
    if trace.pulls[e]:
      calls.append((_BEGIN, worker, now, 0.0))
  return np.array(calls)

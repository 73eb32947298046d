"""A pool in this process, on a simulated clock."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Callable, Sequence
from typing import Any

import jax

from jax_dsgd._internal import checks
from jax_dsgd.actors._policies.pools import host
from jax_dsgd.actors._policies.pools.pool import (
  SERVER,
  Change,
  Order,
  Pool,
  Result,
)
from jax_dsgd.actors._policies.programs.program import Program
from jax_dsgd.actors._shared import jobs


@dataclasses.dataclass
class _Running:
  order: Order
  start: float
  seconds: float
  steps: int


class EmulatedPool(Pool):
  """Runs the tasks of all workers in this process."""

  def __init__(
    self,
    outages: Sequence[tuple[int, float, float]] = (),
    *,
    speeds: float | Sequence[float] = 1.0,
  ):
    """Starts nothing.

    Args:
      outages: for each, a worker and the times at which it is lost and rejoins.
      speeds: the relative speed of each worker. Sites report it to `Job.balance`, and never sleep.
    """
    self._outages = outages
    self._speeds = speeds
    self._program: Any = None
    self._time = 0.0
    self._running: dict[int, _Running] = {}
    self._changes: list[tuple[float, Change]] = []

  def load(self, source: jobs.Source, program: Program) -> None:
    """Takes the driver's own program."""
    self._program = program
    self._running = {}
    self.restarted = 0

  def warm_up(self, orders: Sequence[Order]) -> list[Result]:
    """Does some tasks at once."""
    return [self._finish(self._begin(order, 0.0)) for order in orders]

  def call(
    self, name: str, *args: Any, outputs: int = 1, actor: int = SERVER
  ) -> Any:
    """Runs a function of the program."""
    return jax.device_get(getattr(self._program, name)(*args))

  def evaluate(self, model: Any) -> Callable[[bool], dict[str, float] | None]:
    """Evaluates a model when its metrics are read."""
    return lambda block: self._program.evaluate(model)

  def submit(self, order: Order, seconds: float) -> None:
    """Starts a task of so many seconds."""
    self._running[order.task.worker] = self._begin(order, seconds)

  def stop(self, worker: int, steps: int) -> None:
    """Ends a task once it has done some steps; 0 cancels it."""
    running = self._running.pop(worker)
    if steps:
      per_step = running.seconds / running.steps
      begun = math.ceil((self._time - running.start) / per_step - 1e-9)
      running.steps = max(steps, begun)
      running.seconds = running.steps * per_step
      self._running[worker] = running

  def wait(self, deadline: float) -> list[Result | Change]:
    """Advances the clock to the next event, or to a deadline."""
    ends = {w: x.start + x.seconds for w, x in sorted(self._running.items())}
    times = [deadline, *ends.values(), *(t for t, _ in self._changes[:1])]
    if min(times) == math.inf:
      raise ValueError(f'deadlock at {self._time:g} s: no worker computes')
    self._time = max(self._time, min(times))
    if arrived := [w for w, end in ends.items() if end <= self._time]:
      return [self._finish(self._running.pop(w)) for w in arrived]
    if not self._changes or self._changes[0][0] > self._time:
      return []
    _, change = self._changes.pop(0)
    self._running.pop(change.worker, None)
    self.restarted += not change.is_up
    return [change]

  def now(self) -> float:
    """Returns the simulated seconds."""
    return self._time

  def start_clock(self, seconds: float) -> None:
    """Sets the time. Outages that began before it are over."""
    self._time = seconds
    self._changes = sorted(
      (time, Change(worker, is_up))
      for worker, lost, back in self._outages
      for time, is_up in ((lost, False), (back, True))
      if lost >= seconds
    )

  def _speeds_of(self, workers: int) -> list[float]:
    return checks.array('Emulated: speeds', self._speeds, (workers,)).tolist()

  def _begin(self, order: Order, seconds: float) -> _Running:
    task = order.task
    batches = task.steps * task.examples / self._program.job.batch_size
    speed = self._speeds_of(self._program.job.workers)[task.worker]
    return _Running(order, self._time, seconds or batches / speed, task.steps)

  def _finish(self, running: _Running) -> Result:
    order = running.order
    report, outputs = host.execute(self._program, order, range(running.steps))
    report = report._replace(seconds=running.seconds, steps=running.steps)
    return Result(order.task, report, outputs)

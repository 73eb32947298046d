"""What all flows have."""

from __future__ import annotations

import abc
from collections.abc import Sequence
from typing import Any

import numpy as np

from jax_dsgd import simulation
from jax_dsgd.actors._policies.pools.pool import Order, Pool, Result
from jax_dsgd.actors._policies.programs.program import Program

Row = dict[str, Any]  # of a `simulation.RoundTrace`


class Flow(abc.ABC):
  """The state of a run. A driver and a replay make the same calls, so their numbers agree.

  Attributes:
    size: the number of workers.
    counts: [W], the steps that were used, by data shard.
    losses: of the tasks that were used since they were last logged.
    nbytes: what all workers have sent and received for these steps.
  """

  def __init__(self, program: Program, pool: Pool):
    self.program: Any = program
    self.pool = pool
    self.size = program.job.workers
    self.counts = np.zeros(self.size, int)
    self.losses: list[float] = []
    self.nbytes = np.zeros(2)

  @abc.abstractmethod
  def order(
    self, task: simulation.Assignment, open_rows: Sequence[Row] = ()
  ) -> Order:
    """Returns a task with its inputs, which may come from rounds that have not ended."""

  @abc.abstractmethod
  def warm_up(self, results: Sequence[Result]) -> None:
    """Compiles the server's functions on results that are then dropped."""

  @abc.abstractmethod
  def add(self, result: Result) -> None:
    """Takes a result that has arrived."""

  @abc.abstractmethod
  def model(self) -> Any:
    """Returns the argument of `Program.model`."""

  @abc.abstractmethod
  def snapshot(self) -> Any:
    """Fetches the arrays of a checkpoint, without work that is not yet in the trace."""

  @abc.abstractmethod
  def restore(self, snapshot: Any, trace: Any) -> None:
    """Resumes from a snapshot, and the trace that led to it."""

  def account(self, result: Result) -> None:
    """Counts the loss and the bytes of a result that is used."""
    self.losses.append(result.report.loss)
    self.nbytes += (result.report.sent, result.report.received)


def rows_of(trace: simulation.RoundTrace) -> list[Row]:
  """Returns the rows of a trace."""
  return [
    {name: getattr(trace, name)[t] for name in trace.dtypes}
    for t in range(len(trace.seconds))
  ]

"""The metrics of a run, which are logged in order while evaluations run beside it."""

from __future__ import annotations

import collections
import dataclasses
import math
import os
from collections.abc import Callable
from typing import Any

import numpy as np

from jax_dsgd._internal import checks
from jax_dsgd.actors._flows.flow import Flow

# Log steps that may wait for an evaluation, each of which may keep a model alive
_BACKLOG = 32


def _nothing(*args: Any) -> None:
  """The default of a hook."""


@dataclasses.dataclass(frozen=True)
class Records:
  """What the driver logs and stores. Intervals count steps, and include the last one.

  Attributes:
    workdir: the folder for checkpoints, `trace.npz` and `measured_cluster.yaml`.
      A run resumes from it. None stores nothing.
    log_every: steps between metrics: `step`, `training_seconds`, the mean training
      `loss`, and per worker `bytes_sent` and `bytes_received`.
    eval_every: steps between calls of `Job.evaluate`; None for `log_every`.
    checkpoint_every: steps between checkpoints.
    on_start: called with the first step, once all actors are ready.
    on_log: called with the metrics of each log step.
    on_save: called before each checkpoint.
    should_stop: asked after each step; if true, the run saves and returns.
  """

  workdir: str | os.PathLike[str] | None = None
  log_every: int = 10
  eval_every: int | None = None
  checkpoint_every: int = 1000
  on_start: Callable[[int], object] = _nothing
  on_log: Callable[[dict[str, float]], object] = _nothing
  on_save: Callable[[], object] = _nothing
  should_stop: Callable[[], object] = _nothing

  def __post_init__(self):
    checks.integer('Records: log_every', self.log_every)
    checks.integer('Records: checkpoint_every', self.checkpoint_every)
    if self.eval_every is not None:
      checks.integer('Records: eval_every', self.eval_every)


class Log:
  """Collects the metrics of a run.

  Attributes:
    metrics: those of the log steps that are complete.
  """

  def __init__(self, flow: Flow, records: Records):
    self._flow = flow
    self._records = records
    self._waiting: collections.deque[Any] = collections.deque()
    self.metrics: list[dict[str, float]] = []

  def step(self, step: int, *, is_last: bool) -> None:
    """Logs a step if it is due. Raises `FloatingPointError` if the loss is not finite."""
    flow = self._flow
    records = self._records
    if not np.isfinite(flow.losses).all():
      raise FloatingPointError(
        f'the loss is not finite at step {step}: lower the learning rate'
      )
    evaluates = is_last or step % (records.eval_every or records.log_every) == 0
    if evaluates or step % records.log_every == 0:
      sent, received = (flow.nbytes / flow.size).tolist()
      line = {
        'step': step,
        'training_seconds': float(flow.pool.now()),
        'loss': float(np.mean(flow.losses or math.nan)),
        'bytes_sent': sent,
        'bytes_received': received,
      }
      flow.losses.clear()
      evaluation = None
      if evaluates and flow.program.job.evaluate:
        evaluation = flow.pool.evaluate(flow.model())
      self._waiting.append((line, evaluation))
    self.flush(_BACKLOG)

  def flush(self, backlog: int = 0) -> None:
    """Passes on complete metrics, and waits until at most `backlog` are left."""
    while self._waiting:
      line, evaluation = self._waiting[0]
      values = evaluation(len(self._waiting) > backlog) if evaluation else {}
      if values is None:
        return
      self._waiting.popleft()
      self.metrics.append(line | values)
      self._records.on_log(self.metrics[-1])

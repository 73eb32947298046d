"""The metrics of a run, which are logged in order while evaluations run beside it."""

from __future__ import annotations

import collections
import math
from typing import Any

import numpy as np

from jax_dsgd.actors._policies.flows.flow import Flow
from jax_dsgd.actors._shared.records import Records

# Log steps that may wait for an evaluation, each of which may keep a model alive
_BACKLOG = 32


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

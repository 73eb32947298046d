"""What a run logs and stores, and what it returns."""

from __future__ import annotations

import dataclasses
import os
from collections.abc import Callable
from typing import Any, NamedTuple

from jax_dsgd import clusters, simulation
from jax_dsgd._internal import checks
from jax_dsgd._internal.leaves import PyTree

Trace = simulation.EventTrace | simulation.RoundTrace

CHECKPOINT_SECONDS = 900.0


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
    checkpoint_seconds: across sites, a checkpoint also begins this long after the last one has
      ended; None for never.
  """

  workdir: str | os.PathLike[str] | None = None
  log_every: int = 10
  eval_every: int | None = None
  checkpoint_every: int = 1000
  on_start: Callable[[int], object] = _nothing
  on_log: Callable[[dict[str, float]], object] = _nothing
  on_save: Callable[[], object] = _nothing
  should_stop: Callable[[], object] = _nothing
  checkpoint_seconds: float | None = CHECKPOINT_SECONDS

  def __post_init__(self):
    checks.integer('Records: log_every', self.log_every)
    checks.integer('Records: checkpoint_every', self.checkpoint_every)
    if (seconds := self.checkpoint_seconds) is not None:
      checks.number('Records: checkpoint_seconds', seconds, above=0)
    if self.eval_every is not None:
      checks.integer('Records: eval_every', self.eval_every)


class Run(NamedTuple):
  """The result of `train` and `train_across_sites`.

  Attributes:
    params: the server's model; without a server, the mean of the workers' models.
    trace: who did what and when, from step 0 on.
    metrics: those of each log step of this call, see `Records`.
    cluster: fitted to the measured task times, for `simulation`.
    restarts: how many actors were restarted in this call.
  """

  params: PyTree
  trace: Trace
  metrics: list[dict[str, float]]
  cluster: clusters.Cluster
  restarts: int

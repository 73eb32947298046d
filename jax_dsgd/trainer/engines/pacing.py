"""How many steps one compiled call runs.

A call holds its batches in memory and cannot be interrupted. So its size and its
duration are bounded, whatever `log_every` is. Results do not depend on either.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator

import jax
import numpy as np

from jax_dsgd import ledger
from jax_dsgd._internal.unstable import multihost_utils
from jax_dsgd.trainer.assembly import build

_MOST_BYTES = 64 << 20  # of batches, per process
_MOST_STEPS = 1000
_SECONDS = 1.0
_LARGE = 10**7  # parameters


def capacity(experiment: build.Experiment) -> int:
  """Returns the most steps of a call, in whole rounds."""
  config = experiment.config
  one = ledger.payload_bytes(experiment.stream.read(0, 1, np.arange(1)))
  fitting = _MOST_BYTES * jax.process_count() // (one * config['workers'])
  spans = ('steps', 'log_every', 'eval_every', 'checkpoint_every')
  most = min(fitting, _MOST_STEPS, *(config[name] for name in spans))
  return _in_rounds(1 if is_stepwise(experiment) else most, experiment)


def is_stepwise(experiment: build.Experiment) -> bool:
  """Whether a large model runs on CPU, where a loop over steps only adds buffers."""
  sharding = experiment.workers.sharding
  device = next(iter(sharding.device_set if sharding else jax.devices()))
  return device.platform == 'cpu' and experiment.entries >= _LARGE


class Pace:
  """The number of `steps` that take about a second, equal on all processes."""

  def __init__(self, experiment: build.Experiment, most: int):
    self.steps = _in_rounds(1, experiment)
    self._experiment = experiment
    self._most = most
    self._calls = 0

  @contextlib.contextmanager
  def timing(self, steps: int) -> Iterator[None]:
    """Times a call of so many steps, and adapts `steps`."""
    start = time.perf_counter()
    yield
    speed = steps / (time.perf_counter() - start)
    self._calls += 1
    # Agreement costs a collective, so it becomes rare after the first calls.
    if self._calls > 4 and self._calls % 32:
      return
    steps = int(min(speed * _SECONDS, self._most))
    if jax.process_count() > 1:
      steps = int(multihost_utils.broadcast_one_to_all(np.int32(steps)))
    self.steps = _in_rounds(steps, self._experiment)


def _in_rounds(steps: int, experiment: build.Experiment) -> int:
  period = 1 if experiment.round is None else experiment.round.period
  return max(steps // period, 1) * period

"""The training loop: spans, stopping, evaluation, logging and saving, for any `Engine`."""

from __future__ import annotations

import abc
import contextlib
import os
from collections.abc import Callable, Mapping
from typing import Any

import jax
import jax.numpy as jnp
from absl import logging

from jax_dsgd import checkpoint, processes
from jax_dsgd._internal import diagnostics, intervals
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd._internal.unstable import multihost_utils
from jax_dsgd.trainer.assembly import build, schedules
from jax_dsgd.trainer.config import errors
from jax_dsgd.trainer.engines import pacing, throughput
from jax_dsgd.trainer.results import metrics, progress

Feed = Callable[[int, int], Any]  # (step, count) -> what `Engine.advance` takes


class Engine(abc.ABC):
  """Holds the state of a run, and takes its steps. The constructor computes nothing large.

  Attributes:
    experiment: the objects of the run.
    monitor: gives the metrics and the warnings of `diagnostics`.
    capacity: the most steps of one `advance`.
    is_timed: whether it measures a trace of its workers.
  """

  capacity = 1
  is_timed = False

  def __init__(self, experiment: build.Experiment):
    self.experiment = experiment
    config = experiment.config
    # IID shards drift only once they are memorized, which a dual variable would not improve.
    is_iid = config['split']['name'] == 'iid' and not config['site_data']
    self.monitor = diagnostics.Monitor(['skew', 'odd'] if is_iid else [])

  @property
  def devices(self) -> int:
    """How many devices compute."""
    sharding = self.experiment.workers.sharding
    return sharding.num_devices if sharding else 1

  def frozen(self) -> PyTree:
    """Returns the frozen leaves that its checkpoints leave out; None without any."""
    return None

  def resume_from(self, earlier: Mapping[str, Any]) -> None:  # noqa: B027
    """Takes the config that saved the checkpoint; raises `errors.ConfigError` if it must."""

  def connected(self) -> contextlib.AbstractContextManager[None]:
    """Holds other processes for all calls from `begin` on, if it needs any."""
    return contextlib.nullcontext()

  @abc.abstractmethod
  def begin(
    self, checkpoints: checkpoint.Checkpoints, writer: metrics.Writer
  ) -> None:
    """Restores the newest checkpoint, or without one makes the initial state."""

  def feeding(self, start: int) -> contextlib.AbstractContextManager[Feed]:
    """Yields the input of consecutive calls; by default their first step."""
    return contextlib.nullcontext(lambda step, count: step)

  @abc.abstractmethod
  def advance(self, fed: Any, count: int) -> None:
    """Takes so many steps, and waits for them."""

  def batches(self, step: int, count: int) -> float:
    """Returns the examples of `count` steps, in units of `config.batch_size`."""
    return count

  @abc.abstractmethod
  def measure(self, start: int, end: int) -> dict[str, float]:
    """Returns the metrics of the steps since the last call, with `loss` and the bytes.

    Raises:
      FloatingPointError: a loss that is not finite.
    """

  @abc.abstractmethod
  def evaluate(self) -> dict[str, float]:
    """Returns the metrics on the test set."""

  @abc.abstractmethod
  def save(self, checkpoints: checkpoint.Checkpoints, step: int) -> None:
    """Saves the state."""

  def stop(self) -> None:  # noqa: B027
    """Completes the last `save`, before the run ends early."""

  @abc.abstractmethod
  def sample(self) -> str | None:
    """Returns a text that the trained model generates, if any. It may discard the state."""

  def finish(self, workdir: str) -> dict[str, Any]:
    """Writes its own files, and returns what it adds to the summary."""
    return {}


def train(
  engine: Engine,
  *,
  checkpoints: checkpoint.Checkpoints,
  writer: metrics.Writer,
  watch: processes.Watch,
) -> None:
  """Trains from the newest checkpoint, or from the start, to `config.steps`.

  Raises:
    errors.StoppedError: after SIGTERM, when the step reached is saved.
    FloatingPointError: a loss that is not finite.
  """
  config = engine.experiment.config
  start = checkpoints.latest_step() or 0
  engine.begin(checkpoints, writer)
  first = {} if start else _before_training(engine)
  pace = pacing.Pace(engine.experiment, engine.capacity)
  meter = throughput.Meter(engine.experiment, engine.devices)
  saves_here = engine.experiment.engine != 'sites'  # They have their own saver.
  rate_at = schedules.metric(config)
  profiler = throughput.Profiler(config.get('profile'), writer.workdir)
  with engine.feeding(start) as feed, contextlib.closing(profiler):
    for step, due in intervals.spans(config, start):
      # Train up to the next log step, or until a signal.
      end = step
      stops = False
      while end < due and not stops:
        count = min(pace.steps, profiler.until(end, due) - end)
        with (
          profiler.around(end, count),
          meter.timing(engine.batches(end, count)),
        ):
          watch.mark(end, 'batches')
          fed = feed(end, count)
          watch.mark(end, 'training steps')
          with pace.timing(count):
            engine.advance(fed, count)
        end += count
        stops = watch.should_stop() and end < config['steps']

      line = engine.measure(step, end)
      line |= rate_at(end - 1 - int(line.get('skipped', 0)))
      if intervals.is_due(end, 'eval_every', config):
        line |= engine.evaluate()
      writer.write(end, line | meter.metrics() | (first if step == 0 else {}))

      has_failed = saves_here and checkpoints.has_failed()
      periods = filter(config.get, ('checkpoint_every', 'keep_every'))
      is_due = any(intervals.is_due(end, name, config) for name in periods)
      is_due = is_due or saves_here and checkpoints.is_due(end)
      if stops or has_failed or is_due:
        watch.mark(end, 'checkpoint')
        writer.flush()
        engine.save(checkpoints, end)
      if has_failed:
        _finish_second_save(checkpoints, end)
      if stops:
        engine.stop()
        raise errors.StoppedError(
          f'stopped at step {end}; the same command continues'
        )


def require_finite(params: PyTree, step: int) -> None:
  """Raises `FloatingPointError` for a model that must not be saved. A mask may hold -inf."""
  if not _is_finite(params):
    raise FloatingPointError(
      f'the model is not finite after step {step}, and is not saved'
    )


@jax.jit
def _is_finite(params: PyTree) -> jax.Array:
  return jnp.array([(x < jnp.inf).all() for x in jax.tree.leaves(params)]).all()


def _finish_second_save(checkpoints: checkpoint.Checkpoints, step: int) -> None:
  """Waits for the save after a failed one, which raises if the storage has not recovered."""
  checkpoints.latest_step()
  logging.warning('a save has failed, and step %d is saved in its place', step)
  if jax.process_count() > 1:
    # Orbax's threads of the failed save wait for each other, and block an ordinary exit.
    logging.error('all processes now exit; the same command continues')
    checkpoints.close()
    multihost_utils.sync_global_devices('jax_dsgd: saved')
    os._exit(1)


def _before_training(engine: Engine) -> dict[str, float]:
  """Returns the test loss of weights that were loaded."""
  if not engine.experiment.task.weights():
    return {}
  loss = engine.evaluate()['test_loss']
  progress.note(f'test loss before training {loss:.4g}')
  return {'initial_test_loss': loss}

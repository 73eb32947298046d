"""The one training loop: the same for every algorithm and every runtime."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple

import jax
import numpy as np
import optax

from jax_dsgd import (
  checkpoint,
  ledger,
  processes,
)
from jax_dsgd.leaves import PyTree
from jax_dsgd.trainer.assembly import build, optimizers
from jax_dsgd.trainer.config import errors
from jax_dsgd.trainer.data import streams
from jax_dsgd.trainer.data.text import corpora
from jax_dsgd.trainer.engines import pacing, steps, throughput
from jax_dsgd.trainer.results import metrics, progress
from jax_dsgd.trainer.tasks import evaluation, initial, traces


class Program(NamedTuple):
  """The compiled functions of a run.

  `rows` is `{'params', 'state', 'batch_stats'}`, each leaf with one row per
  worker.

  Attributes:
    init: `() -> rows` at step 0, with the same model on all workers.
    feed: `step -> batches` of `capacity` steps from this one, for the workers of
      this process.
    advance: `(rows, batches, count) -> (rows, losses)` after `count` steps, with
      losses `[count, workers]`. Donates the rows. One compilation serves every
      count up to `capacity`.
    evaluate: `rows -> measures` on the test set, see
      `evaluation.measure_function`.
    capacity: the most steps of one call; None for `log_every`.
    frozen: `() -> the frozen leaves`, which all workers share; None without any.
  """

  init: Callable[[], PyTree]
  feed: Callable[[int], PyTree]
  advance: Callable[[PyTree, PyTree, int], tuple[PyTree, np.ndarray]]
  evaluate: Callable[[PyTree], dict[str, float]]
  capacity: int | None = None
  frozen: Callable[[], PyTree] | None = None


def program(
  experiment: build.Experiment, *, capacity: int | None = None
) -> Program:
  """Makes the functions of a run, and checks the shapes of a step without computing it.

  Raises:
    errors.ConfigError: the algorithm or the model refuses the shapes or the
      arguments of a step.
  """
  span = capacity or experiment.config['log_every']
  workers = experiment.workers
  task = experiment.task
  chunk = steps.chunk_function(experiment)
  cap = experiment.config.get('eval_batches')
  measure = evaluation.measure_function(
    experiment.evaluation,
    workers=workers,
    task=task,
    batch_size=experiment.micro_batch,
    most=cap and cap * experiment.config['batch_size'],
  )

  # Only shapes are computed here, so that errors appear before anything is
  # written.
  with errors.config_errors('config (--verbosity=1 shows the place)'):
    shapes = _row_shapes(experiment)
    chunk.eval_shape(
      shapes, *_batch_shapes(experiment, span), 1, experiment.frozen_shapes
    )
    models = workers.spmd(experiment.evaluation.models)
    jax.eval_shape(models, shapes['params'], shapes['state'])

  def arrays(init, like):
    return initial.arrays(
      init, task.weights(), seed=experiment.config['seed'], like=like
    )

  def init():
    params = arrays(task.init, shapes['params'])
    stats = arrays(
      lambda _: {'batch_stats': task.init_stats()},
      {'batch_stats': shapes['batch_stats']},
    )
    return {
      'params': params,
      'state': _init_state(experiment, params),
      **stats,
    }

  @functools.cache
  def frozen():
    return task.init_frozen and arrays(
      task.init_frozen, experiment.frozen_shapes
    )

  def feed(step):
    fed = experiment.stream.read(step, span, workers.local)
    return workers.place_local(fed), steps.key_data(experiment, step, span)

  def advance(rows, batches, count):
    rows, losses = chunk(rows, *batches, count, frozen())
    return rows, np.asarray(losses)[:count]

  return Program(
    init=init,
    feed=feed,
    advance=advance,
    evaluate=lambda rows: measure(rows, frozen()),
    capacity=span,
    frozen=task.init_frozen and frozen,
  )


def trace(experiment: build.Experiment) -> jax.stages.Traced:
  """Traces the training steps of one call, on devices that need not exist.

  Compiled, it shows memory, work and messages on machines that are only
  described. Nothing is computed.
  """
  if experiment.config.get('pipelines'):
    raise errors.ConfigError(
      'config.pipelines must be None to compile ahead of time, got pipelines'
    )
  batches = _batch_shapes(experiment, pacing.capacity(experiment))
  return steps.chunk_function(experiment).trace(
    _row_shapes(experiment), *batches, 1, experiment.frozen_shapes
  )


def trace_evaluation(experiment: build.Experiment) -> jax.stages.Traced:
  """Like `trace`, for the evaluation of two batches per worker."""
  workers = experiment.workers
  shape = (2 * workers.count, experiment.micro_batch)
  batch = experiment.stream.read(0, 1, np.arange(1)).batch
  test = [jax.ShapeDtypeStruct(shape + x.shape[3:], x.dtype) for x in batch]
  mask = jax.ShapeDtypeStruct(shape, np.float32)
  sums = evaluation.sums_function(
    experiment.evaluation, workers=workers, task=experiment.task
  )
  return sums.trace(
    _row_shapes(experiment), experiment.frozen_shapes, (*test, mask), 0
  )


def _init_state(experiment: build.Experiment, params: PyTree) -> PyTree:
  offload = experiment.config.get('offload', False)
  return experiment.workers.init(experiment.tx, params, offload=offload)


def _row_shapes(experiment: build.Experiment) -> PyTree:
  """Returns the shapes and shardings of the rows."""
  workers = experiment.workers
  params, stats = jax.tree.map(
    lambda x: jax.ShapeDtypeStruct((workers.count, *x.shape), x.dtype),
    (experiment.shapes, jax.eval_shape(experiment.task.init_stats)),
  )
  params = workers.place(params, experiment.specs)
  return {
    'params': params,
    'state': _init_state(experiment, params),
    'batch_stats': workers.place(stats) if stats else stats,
  }


def _batch_shapes(experiment: build.Experiment, span: int) -> PyTree:
  """Returns the shapes of what `Program.feed` returns."""
  workers = experiment.workers
  fed = jax.tree.map(
    lambda x: jax.ShapeDtypeStruct(
      (workers.count, span, *x.shape[2:]), x.dtype
    ),
    experiment.stream.read(0, 1, np.arange(1)),
  )
  return workers.place(fed), steps.key_data(experiment, 0, span)


def train(
  experiment: build.Experiment,
  program: Program,
  *,
  checkpoints: checkpoint.Checkpoints,
  writer: metrics.Writer,
  watch: processes.Watch,
) -> PyTree:
  """Trains from the newest checkpoint, or from the start, and returns the last rows.

  Raises:
    errors.StoppedError: after SIGTERM, when the step reached is saved.
    FloatingPointError: a loss that is not finite, with its step and worker.
      With `skip_nonfinite` it is raised only if all steps since the last line
      had one.
  """
  config = experiment.config
  start = checkpoints.latest_step() or 0
  rows, first = _begin(experiment, program, checkpoints)
  held = _device_bytes((rows, program.frozen and program.frozen()))
  writer.describe(
    f'{metrics.quantity(held)}B of parameters and state per device'
  )
  span = program.capacity or config['log_every']
  pace = pacing.Pace(experiment, span)
  meter = throughput.Meter(experiment)
  profiler = throughput.Profiler(config.get('profile'), writer.workdir)
  with (
    _feeding(experiment, program, start, span) as feed,
    contextlib.closing(profiler),
  ):
    for step, due in spans(config, start):
      # Train up to the next log step, or until a signal.
      end = step
      losses = []
      stops = False
      while end < due and not stops:
        count = min(pace.steps, profiler.until(end, due) - end)
        with profiler.around(end, count), meter.timing(count):
          watch.mark(end, 'batches')
          batches = feed(end, count)
          watch.mark(end, 'training steps')
          with pace.timing(count):
            rows, new_losses = program.advance(rows, batches, count)
        losses.append(new_losses)
        end += count
        stops = watch.should_stop() and end < config['steps']

      line = _metrics(experiment, rows, np.concatenate(losses), step)
      if _is_due(end, 'eval_every', config):
        line |= program.evaluate(rows)
      writer.write(end, line | meter.metrics() | (first if step == 0 else {}))

      if stops or _is_due(end, 'checkpoint_every', config):
        watch.mark(end, 'checkpoint')
        writer.flush()
        checkpoints.save(end, rows)
      if stops:
        raise errors.StoppedError(
          f'stopped at step {end}; the same command continues'
        )
  return rows


def _begin(
  experiment: build.Experiment,
  program: Program,
  checkpoints: checkpoint.Checkpoints,
) -> tuple[PyTree, dict[str, float]]:
  """Returns the rows to train from, and the test loss of weights that were loaded."""
  rows = program.init()
  if checkpoints.latest_step():
    return checkpoints.restore(rows, resize=True, widen=True), {}
  if not experiment.task.weights():
    return rows, {}
  loss = program.evaluate(rows)['test_loss']
  progress.note(f'test loss before training {loss:.4g}')
  return rows, {'initial_test_loss': loss}


@contextlib.contextmanager
def _feeding(
  experiment: build.Experiment, program: Program, start: int, span: int
) -> Iterator[Callable[[int, int], PyTree]]:
  """Yields `(step, count) -> batches` for consecutive calls. A corpus is prefetched."""
  workers = experiment.workers
  stop = experiment.config['steps']
  if not isinstance(experiment.task.data, corpora.Corpus) or start == stop:
    yield lambda step, count: program.feed(step)
    return

  with streams.prefetched(
    experiment.stream, start=start, stop=stop, workers=workers.local
  ) as take:

    def feed(step, count):
      # The compiled call takes `span` steps, and runs the first `count`.
      fed = jax.tree.map(lambda x: x[:, np.arange(span) % count], take(count))
      return workers.place_local(fed), steps.key_data(experiment, step, span)

    yield feed


def _metrics(
  experiment: build.Experiment, rows: PyTree, losses: np.ndarray, step: int
) -> dict[str, float]:
  """Returns the metrics of the steps after `step` that had these losses."""
  config = experiment.config
  end = step + len(losses)
  line = {
    'bytes_sent': float(np.mean(ledger.bytes_sent(rows))),
    'bytes_on_link': float(np.mean(ledger.bytes_on_link(rows))),
    'loss': _mean_loss(losses, step, config),
  }
  if ledger.is_modeled(rows):
    line['bytes_modeled'] = 1
  if experiment.trace is not None:
    line |= traces.measures_at(
      experiment.trace, end, local_steps=config['local_steps']
    )
  skipped = optax.tree.get(rows['state'], 'skipped')
  if skipped is not None:
    # Equal on all workers: one on this process knows it.
    line['skipped'] = int(np.max(skipped.addressable_data(0)))
  for state in jax.tree.leaves(rows['state'], is_leaf=_is_clip_state):
    if _is_clip_state(state):
      line['gradient_norm'] = float(state.gradient_norm.mean())
  return line


def _is_clip_state(x: Any) -> bool:
  return isinstance(x, optimizers.ClipState)


def _device_bytes(rows: PyTree) -> int:
  """Returns how many bytes the first device of this process holds."""
  device = jax.local_devices()[0]
  return sum(
    shard.data.nbytes
    for leaf in jax.tree.leaves(rows)
    for shard in leaf.addressable_shards
    if shard.device == device and leaf.sharding.memory_kind != 'pinned_host'
  )


def spans(config: Mapping[str, Any], start: int) -> Iterator[tuple[int, int]]:
  """Cuts the steps after `start` wherever a line, an evaluation or a checkpoint is due.

  >>> config = {'steps': 10, 'log_every': 4, 'eval_every': 6, 'checkpoint_every': 100}
  >>> list(spans(config, 0))
  [(0, 4), (4, 6), (6, 8), (8, 10)]
  """
  periods = [
    config[name] for name in ('log_every', 'eval_every', 'checkpoint_every')
  ]
  while start < config['steps']:
    end = min(
      config['steps'], *((start // period + 1) * period for period in periods)
    )
    yield start, end
    start = end


def _is_due(step: int, period: str, config: Mapping[str, Any]) -> bool:
  return step % config[period] == 0 or step == config['steps']


def _mean_loss(
  losses: np.ndarray, start: int, config: Mapping[str, Any]
) -> float:
  """Returns the mean over workers and steps of the losses `[count, workers]` after step `start`.

  With `skip_nonfinite` it is the mean over the steps at which all losses are
  finite.
  """
  finite = np.isfinite(losses).all(axis=1)
  if not (finite.any() if config['skip_nonfinite'] else finite.all()):
    first = int(np.argmin(finite))
    worker = int(np.argmin(np.isfinite(losses[first])))
    raise FloatingPointError(
      f'the loss of worker {worker} is {losses[first, worker]} at step {start + first + 1}: lower '
      'config.algorithm.learning_rate, or set config.skip_nonfinite if such batches are rare'
    )
  return float(losses[finite].mean(dtype=np.float64))

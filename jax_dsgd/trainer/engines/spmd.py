"""The one training loop: the same for every algorithm and every runtime."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.sharding import NamedSharding, PartitionSpec

from jax_dsgd import (
  checkpoint,
  leaves,
  ledger,
  processes,
  runtime,
  transforms,
)
from jax_dsgd.leaves import PyTree
from jax_dsgd.trainer.assembly import build
from jax_dsgd.trainer.config import errors
from jax_dsgd.trainer.data import feeds
from jax_dsgd.trainer.engines import pacing
from jax_dsgd.trainer.results import metrics
from jax_dsgd.trainer.tasks import evaluation, traces

# How many emulated workers compute gradients at once: more models than these
# leave the cache.
_GRADIENTS_AT_ONCE = 32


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
  """

  init: Callable[[], PyTree]
  feed: Callable[[int], PyTree]
  advance: Callable[[PyTree, PyTree, int], tuple[PyTree, np.ndarray]]
  evaluate: Callable[[PyTree], dict[str, float]]
  capacity: int | None = None


def program(
  experiment: build.Experiment, *, capacity: int | None = None
) -> Program:
  """Makes the functions of a run, and checks the shapes of a step without computing it.

  Raises:
    errors.ConfigError: the algorithm or the model refuses the shapes or the
      arguments of a step.
  """
  span = capacity or experiment.config['log_every']
  init = _init_function(experiment)
  chunk = _chunk_function(experiment)
  evaluate = evaluation.measure_function(
    experiment.evaluation, workers=experiment.workers, task=experiment.task
  )

  def feed(step):
    own = experiment.workers.local
    fed = experiment.workers.place_local(
      experiment.stream.read(step, span, own)
    )
    return fed, _words(experiment, step, span)

  def advance(rows, batches, count):
    rows, losses = chunk(rows, *batches, count)
    return rows, np.asarray(losses)[:count]

  # Only shapes are computed here, so that errors appear before anything is
  # written.
  with errors.config_errors('config (--verbosity=1 shows the place)'):
    rows = jax.eval_shape(init)
    fed = experiment.stream.read(0, span, np.arange(experiment.workers.count))
    chunk.eval_shape(rows, fed, _words(experiment, 0, span), 1)
    models = experiment.workers.spmd(experiment.evaluation.models)
    jax.eval_shape(models, rows['params'], rows['state'])
  return Program(
    init=init, feed=feed, advance=advance, evaluate=evaluate, capacity=span
  )


def trace(experiment: build.Experiment) -> jax.stages.Traced:
  """Traces the training steps of one call, on devices that need not exist.

  Compiled, it shows memory, work and messages on machines that are only
  described. Nothing is computed.
  """
  workers = experiment.workers
  shapes = jax.eval_shape(_init_function(experiment))
  params = workers.place(shapes['params'], experiment.specs)
  rows = {
    'params': params,
    'state': workers.init(experiment.tx, params),
    'batch_stats': workers.place(shapes['batch_stats']),
  }
  span = pacing.capacity(experiment)
  fed = experiment.stream.read(0, span, np.arange(workers.count))
  fed = workers.place(jax.tree.map(leaves.shape_of, fed))
  chunk = _chunk_function(experiment)
  return chunk.trace(rows, fed, _words(experiment, 0, span), 1)


def train(
  experiment: build.Experiment,
  program: Program,
  *,
  checkpoints: checkpoint.Checkpoints,
  writer: metrics.Writer,
  watch: processes.Watch,
) -> None:
  """Trains from the newest checkpoint, or from the start, to `config.steps`.

  Raises:
    errors.StoppedError: after SIGTERM, when the step reached is saved.
    FloatingPointError: a loss that is not finite, with its step and worker.
      With `skip_nonfinite` it is raised only if all steps since the last line
      had one.
  """
  config = experiment.config
  rows = program.init()
  start = checkpoints.latest_step() or 0
  if start:
    rows = checkpoints.restore(rows, resize=True)

  held = metrics.quantity(_device_bytes(rows))
  writer.describe(f'{held}B of parameters and state per device')
  pace = pacing.Pace(experiment, program.capacity or config['log_every'])
  for step, due in spans(config, start):
    # Train up to the next log step, or until a signal.
    end = step
    losses = []
    stops = False
    while end < due and not stops:
      count = min(pace.steps, due - end)
      watch.mark(end, 'batches')
      batches = program.feed(end)
      watch.mark(end, 'training steps')
      with pace.timing(count):
        rows, new_losses = program.advance(rows, batches, count)
      losses.append(new_losses)
      end += count
      stops = watch.should_stop() and end < config['steps']

    line = _metrics(experiment, rows, np.concatenate(losses), step)
    if _is_due(end, 'eval_every', config):
      line |= program.evaluate(rows)
    writer.write(end, line)

    if stops or _is_due(end, 'checkpoint_every', config):
      watch.mark(end, 'checkpoint')
      writer.flush()
      checkpoints.save(end, rows)
    if stops:
      raise errors.StoppedError(
        f'stopped at step {end}; the same command continues'
      )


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
  if experiment.trace is not None:
    line |= traces.measures_at(
      experiment.trace, end, local_steps=config['local_steps']
    )
  skipped = optax.tree.get(rows['state'], 'skipped')
  if skipped is not None:
    # Equal on all workers: one on this process knows it.
    line['skipped'] = int(np.max(skipped.addressable_data(0)))
  return line


def _device_bytes(rows: PyTree) -> int:
  """Returns how many bytes the first device of this process holds."""
  device = jax.local_devices()[0]
  return sum(
    shard.data.nbytes
    for leaf in jax.tree.leaves(rows)
    for shard in leaf.addressable_shards
    if shard.device == device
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


def _init_function(experiment: build.Experiment) -> Callable[[], PyTree]:
  workers = experiment.workers
  seed = experiment.config['seed']

  # One program, so that no device ever holds the models of all workers.
  @jax.jit
  def init_params():
    params = experiment.task.init(jax.random.key(seed))
    return workers.replicate(params, experiment.specs)

  def init():
    params = init_params()
    return {
      'params': params,
      'state': workers.init(experiment.tx, params),
      'batch_stats': workers.replicate(experiment.task.init_stats()),
    }

  return init


def _chunk_function(experiment: build.Experiment) -> Any:
  """Returns the compiled function that runs the steps of one call."""
  workers = experiment.workers
  task = experiment.task
  tx = experiment.tx

  def loss_and_gradient(params, batch, batch_stats, key, tier):
    (loss, new_stats), gradients = jax.value_and_grad(task.loss, has_aux=True)(
      params, batch, batch_stats, key, tier
    )
    # One batch that is not finite would spoil the running statistics forever.
    batch_stats = leaves.select(jnp.isfinite(loss), new_stats, batch_stats)
    return loss, batch_stats, gradients

  def update(params, state, gradients, data, control, **extra):
    _, grad_fn = transforms.gradients_of(
      lambda params: task.gradient(params, *data), params, gradients
    )
    updates, state = tx.update(
      gradients, state, params, grad_fn=grad_fn, control=control, **extra
    )
    return optax.apply_updates(params, updates), state

  # Every process reads the losses.
  whole = workers.replicated

  # `count` is a value and not a shape, so that a shorter span needs no new
  # compilation.
  @functools.partial(jax.jit, donate_argnums=0, out_shardings=(None, whole))
  def chunk(rows, fed, words, count):
    def step(rows, i, **extra):
      batch, examples, control = jax.tree.map(lambda x: x[:, i], fed)
      if examples is not None:
        batch = (*batch, feeds.mask(examples, batch[0].shape[1]))
      key = jax.random.wrap_key_data(words[i], impl='threefry2x32')
      keys = jax.random.split(key, workers.count)
      if experiment.config['shards'] > 1 and workers.mesh is not None:
        # The devices of a worker share its batch, as they share its model.
        spec = PartitionSpec('workers', 'model')
        batch = jax.lax.with_sharding_constraint(
          batch, NamedSharding(workers.mesh, spec)
        )
      tier = None if control is None else control.tier
      data = (batch, rows['batch_stats'], keys, tier)
      loss, batch_stats, gradients = workers.spmd(
        loss_and_gradient, at_once=_GRADIENTS_AT_ONCE
      )(rows['params'], *data)
      params, state = workers.spmd(functools.partial(update, **extra))(
        rows['params'], rows['state'], gradients, data, control
      )
      rows = {'params': params, 'state': state, 'batch_stats': batch_stats}
      return rows, loss

    # One iteration is a step, or a whole round of local steps.
    if experiment.round is None:
      period = 1
      run = functools.partial(_one_step, step)
    else:
      period = experiment.round.period
      run = runtime.one_round(step, period, delay=experiment.round.delay)

    def iteration(k, carry):
      rows, losses = carry
      start = k * period
      rows, new_losses = run(rows, start + jnp.arange(period))
      losses = jax.lax.dynamic_update_slice_in_dim(
        losses, new_losses, start, axis=0
      )
      return rows, losses

    losses = jnp.zeros((len(words), workers.count), jnp.float32)
    return jax.lax.fori_loop(0, count // period, iteration, (rows, losses))

  return chunk


def _one_step(
  step: Callable[..., tuple[PyTree, jax.Array]], rows: PyTree, steps: jax.Array
) -> tuple[PyTree, jax.Array]:
  """Runs a single step, as `jax.lax.scan` would."""
  rows, loss = step(rows, steps[0])
  return rows, loss[None]


def _words(experiment: build.Experiment, step: int, span: int) -> np.ndarray:
  """Returns the words of a key for each of `span` steps, [span, 2]."""
  steps = np.arange(step, step + span)
  seed = np.full_like(steps, experiment.config['seed'])
  return np.stack([seed, steps], 1).astype(np.uint32)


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

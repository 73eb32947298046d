"""The compiled training steps: the same for every algorithm and every runtime."""

from __future__ import annotations

import functools
import warnings
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jax_dsgd import parallel, runtime, transforms
from jax_dsgd._internal import leaves
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.trainer.assembly import build
from jax_dsgd.trainer.data import feeds, streams
from jax_dsgd.trainer.engines import pacing
from jax_dsgd.trainer.models import losses as losses_lib
from jax_dsgd.trainer.models._model import statistics_axis
from jax_dsgd.trainer.tasks import placement

# How many emulated workers compute gradients at once: more models than these
# leave the cache.
_GRADIENTS_AT_ONCE = 32
_NEGLIGIBLE_BYTES = 1 << 16  # such as the losses of one call


def loss_and_gradient(
  experiment: build.Experiment,
  frozen: PyTree,
  params: PyTree,
  batch: PyTree,
  batch_stats: PyTree,
  *rest: Any,
) -> tuple[jax.Array, PyTree, PyTree]:
  """Returns one worker's loss, its new batch statistics and its gradient."""
  task = experiment.task.with_frozen(frozen)
  (loss, new_stats), gradients = task.value_and_grad(
    params, batch, batch_stats, *rest
  )
  # One batch that is not finite would spoil the running statistics forever.
  batch_stats = leaves.select(jnp.isfinite(loss), new_stats, batch_stats)
  return loss, batch_stats, gradients


def update(
  experiment: build.Experiment,
  frozen: PyTree,
  params: PyTree,
  state: PyTree,
  gradients: PyTree,
  data: tuple[Any, ...],
  control: transforms.Control | None,
  **extra: Any,
) -> tuple[PyTree, PyTree]:
  """Returns one worker's next parameters and state, from the gradient at `gradient_point`."""
  task = experiment.task.with_frozen(frozen)
  if experiment.gradient_point is not None:
    extra['stepped_ahead'] = True
  _, grad_fn = transforms.gradients_of(
    lambda params: task.gradient(params, *data), params, gradients
  )
  updates, state = experiment.tx.update(
    gradients, state, params, grad_fn=grad_fn, control=control, **extra
  )
  return optax.apply_updates(params, updates), state


def is_sparse(experiment: build.Experiment) -> bool:
  """Whether the model has embedding tables with sparse gradients."""
  return bool(experiment.task.model and experiment.task.model.ids)


def chunk_function(experiment: build.Experiment) -> Any:
  """Returns the compiled function that runs the steps of one call."""
  workers = experiment.workers
  # Every process reads the losses.
  whole = workers.replicated
  axis = experiment.statistics_axis

  # `count` is a value and not a shape, so that a shorter span needs no new
  # compilation.
  @functools.partial(jax.jit, donate_argnums=0, out_shardings=(None, whole))
  def chunk(rows, fed, words, count, frozen=None):
    # Once for all steps, so that local steps need no all-reduce.
    weights = (loss_weights(fed),) if experiment.task.masked else ()

    def step(rows, i, **extra):
      batch, examples, control = jax.tree.map(lambda x: x[:, i], fed)
      if examples is not None:
        batch = (*batch, feeds.mask(examples, batch[0].shape[1]))
      keys = keys_of(words[i], workers.count)
      if experiment.task.plan is None:
        batch = placement.over_shards(batch, workers)
      tier = None if control is None else control.tier
      data = (
        batch,
        rows['batch_stats'],
        keys,
        tier,
        *(x[:, i] for x in weights),
      )
      if is_sparse(experiment):
        return placement.spmd(
          workers, functools.partial(sparse_step, experiment, **extra), frozen
        )(rows, data, control)
      point = rows['params']
      if experiment.gradient_point is not None:
        point = workers.spmd(experiment.gradient_point)(point, rows['state'])
      loss, batch_stats, gradients = placement.spmd(
        workers,
        functools.partial(loss_and_gradient, experiment),
        frozen,
        at_once=None if axis else _GRADIENTS_AT_ONCE,
      )(point, *data)
      params, state = placement.spmd(
        workers, functools.partial(update, experiment, **extra), frozen
      )(rows['params'], rows['state'], gradients, data, control)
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
      with statistics_axis(axis):
        rows, new_losses = run(rows, start + jnp.arange(period))
      losses = jax.lax.dynamic_update_slice_in_dim(
        losses, new_losses, start, axis=0
      )
      return rows, losses

    losses = jnp.zeros((len(words), workers.count), jnp.float32)
    if len(words) == period and pacing.is_stepwise(experiment):
      return iteration(0, (rows, losses))
    return jax.lax.fori_loop(0, count // period, iteration, (rows, losses))

  return chunk


def warn_of_excess(lowered: Any, workers: runtime.Workers) -> None:
  """Warns if compiled steps send far more between workers than the ledger counts."""
  try:
    audit = runtime.Audit.of(lowered, workers.axis_name)
  except Exception as error:  # XLA's text is no stable format.
    warnings.warn(f'the compiled step was not audited: {error}', stacklevel=2)
    return
  if audit.ledger is None:
    return
  sent, counted = sum(audit.between), sum(audit.ledger)
  if sent - counted > max(counted / 2, _NEGLIGIBLE_BYTES):
    advice = ''
    if workers.inner_axes:
      advice = (
        '; the devices of a worker each send what they all hold: use one of the five methods '
        'that compress updates, quantized_all_reduce, or config.per_shard without config.sharding'
      )
    warnings.warn(
      f'the compiled step sends {sent:,} bytes between workers, but bytes_on_link counts '
      f'{counted:,}; the largest part is the {audit.transfers[0]}{advice}',
      stacklevel=2,
    )


def sparse_step(
  experiment: build.Experiment,
  frozen: PyTree,
  row: PyTree,
  data: tuple[Any, ...],
  control: transforms.Control | None,
  **extra: Any,
) -> tuple[PyTree, jax.Array]:
  """Runs one worker's whole step, since sparse gradients cannot leave its function."""
  task = experiment.task.with_frozen(frozen)
  assert task.model and task.model.ids
  if task.accumulation > 1:
    raise ValueError(
      f'config.accumulation must be 1 with sparse gradients, got {task.accumulation}'
    )
  (inputs, *targets), batch_stats, key, tier, *weights = data

  def loss(params, vectors):
    batch = ((inputs, vectors), *targets)
    value, new_stats = task.loss(params, batch, batch_stats, key, tier)
    return (weights[0] * value if weights else value), new_stats

  gradient = parallel.sparse_value_and_grad(loss, axis_name=None, has_aux=True)
  (value, new_stats), grads = gradient(row['params'], task.model.ids(inputs))
  updates, state = experiment.tx.update(
    grads, row['state'], row['params'], control=control, **extra
  )
  return {
    'params': optax.apply_updates(row['params'], updates),
    'state': state,
    'batch_stats': leaves.select(jnp.isfinite(value), new_stats, batch_stats),
  }, value


def loss_weights(fed: streams.Steps) -> jax.Array:
  """Returns the factors [workers, steps] that make the workers' mean one over real targets."""
  targets = fed.batch[1]
  size = targets.shape[2]
  examples = (
    jnp.full(targets.shape[:2], size)
    if fed.examples is None
    else jnp.asarray(fed.examples)
  )
  real = losses_lib.target_weights(targets, feeds.mask(examples, size))
  per_example = real.reshape(*examples.shape, -1).sum(2) / jnp.maximum(
    examples, 1
  )

  # The algorithm itself weights workers by `control`.
  shares = jnp.ones_like(per_example)
  if fed.control is not None:
    for factor in jax.tree.leaves((fed.control.active, fed.control.weight)):
      shares *= factor
  mean = jnp.average(per_example, 0, shares, keepdims=True)
  return jnp.where(mean > 0, per_example / mean, 1)


def _one_step(
  step: Callable[..., tuple[PyTree, jax.Array]], rows: PyTree, steps: jax.Array
) -> tuple[PyTree, jax.Array]:
  """Runs a single step, as `jax.lax.scan` would."""
  rows, loss = step(rows, steps[0])
  return rows, loss[None]


def keys_of(words: jax.Array, workers: int) -> jax.Array:
  """Returns each worker's key of a step, from a row of `key_data`."""
  key = jax.random.wrap_key_data(words, impl='threefry2x32')
  return jax.random.split(key, workers)


def key_data(experiment: build.Experiment, step: int, span: int) -> np.ndarray:
  """Returns the words of a key for each of `span` steps, [span, 2]."""
  steps = np.arange(step, step + span)
  seed = np.full_like(steps, experiment.config['seed'])
  return np.stack([seed, steps], 1).astype(np.uint32)

"""The algorithm of a config, with what other fields put around it."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from jax_dsgd import ledger, runtime, servers, transforms
from jax_dsgd._internal import costs, leaves, shards, sketches
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd._internal.optimizers import fronts
from jax_dsgd.trainer.assembly import fields, names, optimizers, tasks
from jax_dsgd.trainer.config import base, errors
from jax_dsgd.trainer.data.text import corpora
from jax_dsgd.trainer.tasks.task import Task

Point = Callable[[PyTree, PyTree], PyTree]
_EVERY_STEP = ('error_feedback', 'compression', 'sign_momentum', 'gossip')


class Method(NamedTuple):
  """An algorithm.

  Attributes:
    tx: its transform; for a parameter server, the optimizer of the workers.
    server: its parameter server, if it has one.
    gradient_point: `(params, state of tx) -> params` at which it takes its gradient,
      see `transforms.step_ahead`; None for the parameters themselves.
  """

  tx: optax.GradientTransformationExtraArgs
  server: servers.ParameterServer | None = None
  gradient_point: Point | None = None


def of(
  settings: Mapping[str, Any],
  context: Mapping[str, Any],
  workers: runtime.Workers,
  task: Task,
  *,
  clips: bool = True,
) -> Method:
  """Builds `config.algorithm`. Without `clips`, the caller clips each worker's gradient."""
  spec = dict(settings['algorithm'])
  specs = specs_of(settings, workers, task)
  is_data_parallel = spec['name'] == 'data_parallel'
  clip = _clip(settings, task, workers.axis_name)
  context = {**context, **tasks.decay_mask(settings, task)}
  limit = None if settings.get('clip_mean_norm') else settings['clip_norm']
  is_quantized = spec['name'] == 'quantized_all_reduce'
  clips_inside = is_quantized or (
    clips and limit and spec['name'] in base.CALLS
  )
  if clip and clips_inside and 'optimizer' in spec:
    inner = names.construct(
      'inner',
      spec.pop('optimizer'),
      field='config.algorithm.optimizer',
      context=context,
    )
    if is_quantized:
      context['optimizer'], clip = optax.chain(clip, inner), None
    else:
      context['optimizer'], clip = _clipped(inner, limit), optimizers.clip(None)

  def wrap(tx):
    if settings['per_shard']:
      tx = _per_shard(tx, workers, task, specs)
    if not clip:
      return tx
    # Outside of `per_shard`, so that methods such as DeMo still run on shards.
    if is_data_parallel:
      return optax.chain(tx, clip)
    return _after_clipping(clip, tx, limit, workers.axis_name)

  tx = names.construct(
    'algorithm',
    spec,
    field='config.algorithm',
    context=context
    | {'wrap_mean': None if spec['name'] == 'partition' else wrap},
  )
  server = None
  if isinstance(tx, servers.ParameterServer):
    server = tx
    tx = server.inner
  point = getattr(tx, 'gradient_point', None)
  if point and settings['per_shard']:
    point = _point_of_shards(point, workers, specs)
  if clips and not is_data_parallel:
    tx = wrap(tx)
  if settings['skip_nonfinite']:
    tx = transforms.skip_nonfinite(tx, axis_name=workers.axis_name)

  if server is not None:
    fields.check_server(settings)
    if jax.eval_shape(task.init_stats):
      raise errors.ConfigError(
        f'config.model must have no batch normalization with the parameter server {spec["name"]}: '
        'use layer normalization, or another algorithm'
      )
  return Method(optax.with_extra_args_support(tx), server, point)


def specs_of(
  settings: Mapping[str, Any], workers: runtime.Workers, task: Task
) -> PyTree:
  """Returns how each worker shards its model; None if it does not."""
  if settings['shards'] == 1 or workers.mesh is None:
    return None
  if task.plan is not None:
    return task.plan.specs[0]
  shapes = jax.eval_shape(task.init, jax.random.key(0))
  return runtime.fsdp_specs(shapes, workers.mesh, 'model')


def _clip(
  settings: Mapping[str, Any], task: Task, axis_name: str
) -> optax.GradientTransformation | None:
  """Returns what clips the gradient or measures its norm, if anything does."""
  if limit := settings.get('clip_mean_norm'):
    spec = settings['algorithm']
    if spec['name'] not in _EVERY_STEP or 'optimizer' not in spec:
      raise errors.ConfigError(
        f'config.clip_mean_norm needs one of {", ".join(_EVERY_STEP)} around an optimizer, got '
        f'{spec["name"]}; set config.clip_norm instead'
      )
    clip = transforms.clip_by_mean_norm(limit, axis_name=axis_name)
    return optax.chain(optimizers.clip(None), clip)
  if settings['clip_norm'] or isinstance(task.data, corpora.Corpus):
    return optimizers.clip(settings['clip_norm'])
  return None


def _after_clipping(
  clip: optax.GradientTransformation,
  tx: optax.GradientTransformation,
  limit: Any,
  axis_name: str,
) -> optax.GradientTransformationExtraArgs:
  """Chains `clip` and `tx`. If no method can take the clipping, the workers estimate its norm.

  Only a step shows which holds, since `tx` may need that step's `grad_fn` or `control`.
  """
  chain = transforms.transform_gradients(clip, tx)

  def by_estimate(updates, state, params=None, **extra):
    _, state = clip.update(updates, state)
    mean = transforms.clip_by_mean_norm(limit, axis_name=axis_name)
    return mean.update(updates, mean.init(updates), params, **extra)[0], state

  @functools.partial(jnp.vectorize, signature='(4)->(4)')
  def count(meter):
    workers = jax.lax.axis_size(axis_name)
    sent = sketches.NORM_BYTES if workers > 1 else 0
    on_link = costs.link_bytes('all-reduce', sent, workers)
    return ledger.add(meter, sent, on_link=on_link)

  def update(updates, state, params=None, **extra):
    with contextlib.suppress(fronts.OwnClippingError):
      return chain.update(updates, state, params, **extra)
    # Stored states have no counter for the estimate, so the algorithm's first one takes its bytes.
    meter = leaves.meters(state)[0]
    state = leaves.map_nodes(count, state, lambda x: x is meter)
    front = optax.GradientTransformationExtraArgs(clip.init, by_estimate)
    estimated = transforms.transform_gradients(front, tx)
    return estimated.update(updates, state, params, **extra)

  return optax.GradientTransformationExtraArgs(chain.init, update)


def _clipped(
  optimizer: optax.GradientTransformation, limit: float | None
) -> optax.GradientTransformation:
  """Clips inside a method, which then takes the mean gradient's norm. The state has no new node."""
  clip, inner = optimizers.clip(limit), optax.with_extra_args_support(optimizer)

  def update(updates, state, params=None, **extra):
    return inner.update(clip.update(updates, ())[0], state, params, **extra)

  return optax.GradientTransformationExtraArgs(inner.init, update)


def _per_shard(
  tx: optax.GradientTransformation,
  workers: runtime.Workers,
  task: Task,
  specs: PyTree,
) -> optax.GradientTransformation:
  with errors.config_errors('config.per_shard'):
    tx = workers.per_shard(tx, specs)
    # Raises for a method that cannot run on shards.
    shapes = jax.eval_shape(task.init, jax.random.key(0))
    workers.init(tx, workers.place(jax.eval_shape(workers.replicate, shapes)))
  return tx


def _point_of_shards(
  point: Point, workers: runtime.Workers, specs: PyTree
) -> Point:
  """Returns the same function for a state with one row per shard."""

  def of_shard(updates, state, params=None):
    return point(updates, state), state

  def of_rows(params, state):
    # The wrappers around the algorithm have no such rows.
    exchanges = leaves.nodes(state, shards.HasChannel)
    return sharded.update(params, exchanges)[0]

  tx = optax.GradientTransformation(optax.identity().init, of_shard)
  with errors.config_errors('config.per_shard'):
    sharded = workers.per_shard(tx, specs, whole_leaves=False)
  return of_rows

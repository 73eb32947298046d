"""What all schedules of a pipeline are made of: the work of a stage, and micro-batches."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jax_dsgd import collectives
from jax_dsgd._internal import leaves
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.parallel._pipeline_boundary import Boundary, BoundaryState
from jax_dsgd.parallel._pipeline_model import StagedModel, branch
from jax_dsgd.parallel._pipeline_samples import Visit


class MicroBatches(NamedTuple):
  """The micro-batches of a step, each leaf [count, examples, ...]."""

  batch: PyTree
  ids: Any
  count: int
  key: jax.Array | None

  def get(self, number: jax.Array) -> tuple[PyTree, Visit]:
    """Returns a micro-batch and its visit; some other one if it does not exist."""
    place = jnp.clip(number, 0, self.count - 1)
    batch, ids = jax.tree.map(
      lambda x: jnp.asarray(x)[place], (self.batch, self.ids)
    )
    return batch, Visit(ids, number == place)

  def key_of(self, number: jax.Array) -> jax.Array | None:
    """Returns the dropout key of a micro-batch; None if the step has none."""
    return None if self.key is None else jax.random.fold_in(self.key, number)


def cut(
  batch: PyTree, ids: Any, count: int, key: jax.Array | None
) -> MicroBatches:
  """Cuts a batch and the ids of its samples into micro-batches."""

  def cut_leaf(path, x):
    if x.shape[0] % count:
      leaf = f'leaf {leaves.leaf_name(path)!r} of ' if path else ''
      raise ValueError(
        f'{leaf}the batch must have a multiple of micro_batches={count} examples, '
        f'got {x.shape[0]}'
      )
    return x.reshape(count, -1, *x.shape[1:])

  batch = jax.tree_util.tree_map_with_path(cut_leaf, batch)
  return MicroBatches(
    batch, jax.tree.map(lambda x: x.reshape(count, -1), ids), count, key
  )


def own_stage(layers: Sequence[int], axis_name: str) -> jax.Array:
  """Returns the index of this stage.

  Raises:
    ValueError: another number of stages than of entries of `layers`.
  """
  stages = collectives.worker_count(axis_name)
  if stages != len(layers):
    raise ValueError(
      f'layers must have one number for each of the {stages} stages on axis {axis_name!r}, got '
      f'{list(layers)}'
    )
  return collectives.worker_index(axis_name)


def compute(
  model: StagedModel,
  layers: Sequence[int],
  stage: jax.Array,
  params: PyTree,
  arrived: PyTree,
  parts: MicroBatches,
  number: jax.Array,
) -> tuple[PyTree, PyTree]:
  """Does the work of a stage on one micro-batch.

  Args:
    model: the parts of the model.
    layers: how many layers each stage has.
    stage: the index of this one.
    params: its parameters.
    arrived: the activation from the previous stage.
    parts: the micro-batches of the step.
    number: which of them; there may be none of this number.

  Returns:
    The activation for the next stage, and the result of the last stage; zeros
    on the others, and without a real micro-batch.
  """
  batch, visit = parts.get(number)
  key = parts.key_of(number)

  # A stage that waits computes with the batch too, because zeros might have no
  # gradient.
  x = branch(
    model,
    (stage == 0) | ~visit.is_real,
    lambda: typed_like(model.apply_first(params, batch, key), arrived),
    lambda: arrived,
  )

  # All stages have room for as many layers as the largest one.
  start = jnp.asarray(np.cumsum((0, *layers)))[stage]
  count = jnp.where(visit.is_real, jnp.asarray(layers)[stage], 0)
  x = model.apply_layers(params, x, key, start=start, count=count)

  shapes = jax.eval_shape(model.apply_last, params, x, batch, key)
  no_result = typed_like(zeros(shapes), x)
  result = branch(
    model,
    (stage == len(layers) - 1) & visit.is_real,
    lambda: typed_like(model.apply_last(params, x, batch, key), no_result),
    lambda: no_result,
  )
  return x, result


def first_activation(
  model: StagedModel, params: PyTree, parts: MicroBatches, stage: jax.Array
) -> PyTree:
  """Returns zeros in the place of an activation, before any has arrived."""
  batch, _ = parts.get(jnp.zeros((), int))
  shapes = jax.eval_shape(model.apply_first, params, batch, parts.key)
  return typed_like(zeros(shapes), (params, batch, parts.key, stage))


def sum_shared(gradients: PyTree, axis_name: str) -> PyTree:
  """Sums the gradients of the shared parameters over stages, in one all-reduce."""
  if 'shared' not in gradients:
    return gradients
  return {
    **gradients,
    'shared': collectives.sum(gradients['shared'], axis_name),
  }


def with_first_copy(params: PyTree, axis_name: str) -> PyTree:
  """Gives all stages the first stage's shared parameters, which `join_stages` returns.

  An optimizer that is not entrywise moves each copy differently. While the copies are equal,
  the stages send only a checksum.
  """
  copy = leaves.communicated(params.get('shared'))
  if not jax.tree.leaves(copy):
    return params
  words = [
    jax.lax.bitcast_convert_type(x, f'uint{8 * x.dtype.itemsize}')
    for x in jax.tree.leaves(copy)
  ]
  checksum = jnp.stack([x.sum(dtype=jnp.uint32) for x in words]).sum()
  # The largest complement is that of the smallest checksum, so one all-reduce finds both.
  both = jnp.stack([checksum, ~checksum])
  largest, complement = collectives.all_reduce(both, 'max', axis_name)
  is_first = collectives.worker_index(axis_name) == 0

  def broadcast(tree):
    sent = leaves.select(is_first, tree, jax.tree.map(jnp.zeros_like, tree))
    return collectives.sum(sent, axis_name)

  first = jax.lax.cond(largest == ~complement, lambda x: x, broadcast, copy)
  return {**params, 'shared': leaves.merge(first, params['shared'])}


def tie_shared(params: PyTree, axis_name: str) -> PyTree:
  """Returns `with_first_copy`, whose gradient passes through `sum_shared`."""
  if 'shared' not in params:
    return params

  @jax.custom_vjp
  def tie(shared):
    return with_first_copy(shared, axis_name)

  tie.defvjp(
    lambda shared: (tie(shared), None),
    lambda _, gradients: (sum_shared(gradients, axis_name),),
  )
  shared = {'shared': params['shared']}
  # `shard_map` would sum the gradient of a replicated value a second time.
  collectives.require_varying((), axis_name, shared)
  return {**params, **tie(shared)}


def send(
  boundary: Boundary,
  x: PyTree,
  state: BoundaryState,
  parts: MicroBatches,
  number: jax.Array,
  stage: jax.Array,
) -> tuple[PyTree, BoundaryState]:
  """Passes on the activation of a micro-batch, and returns that of the next one."""
  _, sent = parts.get(number)
  _, received = parts.get(number + 1)  # The previous stage is one ahead.
  received = received._replace(is_real=received.is_real & (stage > 0))
  return boundary.send(x, state, sent, received)


def widen(params: PyTree) -> PyTree:
  """Casts narrow floats to float32, in which gradients of micro-batches are summed."""
  floats = leaves.communicated(jax.tree.map(jnp.asarray, params))
  return leaves.merge(leaves.at_least_float32(floats), params)


def zeros(shapes: PyTree) -> PyTree:
  """Returns zeros of some shapes."""
  return jax.tree.map(lambda x: jnp.zeros(x.shape, x.dtype), shapes)


def typed_like(tree: PyTree, like: PyTree) -> PyTree:
  """Returns the same values, typed as varying over the axes of any leaf of `like`."""
  return collectives.vary_like_any(tree, like)

"""What all schedules of a pipeline are made of: the work of a stage, and micro-batches."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from jax_dsgd import collectives, leaves
from jax_dsgd.leaves import PyTree
from jax_dsgd.parallel._pipeline_boundary import Boundary, BoundaryState
from jax_dsgd.parallel._pipeline_samples import Visit


class StagedModel(NamedTuple):
  """A model as equal layers between a first and a last part.

  Attributes:
    first: `(params, batch) -> x`, such as an embedding.
    layer: `(params, x) -> x`, of one layer; x keeps its shape.
    last: `(params, x, batch) -> result`, such as the mean loss of a micro-batch,
      or its logits.
    policy: which intermediate results the backward pass keeps, one of
      `jax.checkpoint_policies`. `nothing_saveable` keeps only what enters each
      layer, and computes the layer again.
  """

  first: Callable[[PyTree, PyTree], jax.Array]
  layer: Callable[[PyTree, jax.Array], jax.Array]
  last: Callable[[PyTree, jax.Array, PyTree], PyTree]
  policy: Callable[..., bool] = jax.checkpoint_policies.everything_saveable


class MicroBatches(NamedTuple):
  """The micro-batches of a step, each leaf [count, examples, ...]."""

  batch: PyTree
  ids: Any
  count: int

  def get(self, number: jax.Array) -> tuple[PyTree, Visit]:
    """Returns a micro-batch and its visit; some other one if it does not exist."""
    place = jnp.clip(number, 0, self.count - 1)
    batch, ids = jax.tree.map(lambda x: x[place], (self.batch, self.ids))
    return batch, Visit(ids, number == place)


def cut(batch: PyTree, ids: Any, count: int) -> MicroBatches:
  """Cuts a batch and the ids of its samples into micro-batches."""

  def cut_leaf(path, x):
    if x.shape[0] % count:
      raise ValueError(
        f'leaf {leaves.leaf_name(path)!r} of the batch must have a multiple of micro_batches='
        f'{count} examples, got {x.shape[0]}'
      )
    return x.reshape(count, -1, *x.shape[1:])

  batch = jax.tree_util.tree_map_with_path(cut_leaf, batch)
  return MicroBatches(
    batch, jax.tree.map(lambda x: x.reshape(count, -1), ids), count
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
  arrived: jax.Array,
  micro_batch: tuple[PyTree, Visit],
) -> tuple[jax.Array, PyTree]:
  """Does the work of a stage on one micro-batch.

  Args:
    model: the parts of the model.
    layers: how many layers each stage has.
    stage: the index of this one.
    params: its parameters.
    arrived: the activation from the previous stage.
    micro_batch: as from `MicroBatches.get`.

  Returns:
    The activation for the next stage, and the result of the last stage; zeros
    on the others, and without a real micro-batch.
  """
  batch, visit = micro_batch

  def run_one(is_first, first, second):
    """As `jax.lax.cond`, which alone would keep a copy of the parameters of every call."""
    either = jax.checkpoint(
      lambda: jax.lax.cond(is_first, first, second),
      prevent_cse=False,
      policy=model.policy,
    )
    return either()

  # A stage that waits computes with the batch too, because zeros might have no
  # gradient.
  x = run_one(
    (stage == 0) | ~visit.is_real,
    lambda: typed_like(model.first(params['first'], batch), arrived),
    lambda: arrived,
  )

  # All stages have room for as many layers as the largest one.
  count = jnp.where(visit.is_real, jnp.asarray(layers)[stage], 0)

  def run_layer(x, layer):
    own_params, place = layer
    x = run_one(
      place < count,
      lambda: typed_like(model.layer(own_params, x), x),
      lambda: x,
    )
    return x, None

  places = jnp.arange(max(layers))
  x, _ = jax.lax.scan(run_layer, x, (params['layers'], places))

  shapes = jax.eval_shape(model.last, params['last'], x, batch)
  no_result = typed_like(zeros(shapes), x)
  result = run_one(
    (stage == len(layers) - 1) & visit.is_real,
    lambda: typed_like(model.last(params['last'], x, batch), no_result),
    lambda: no_result,
  )
  return x, result


def first_activation(
  model: StagedModel, params: PyTree, batch: PyTree, stage: jax.Array
) -> jax.Array:
  """Returns zeros in the place of an activation, before any has arrived."""
  shape = jax.eval_shape(model.first, params['first'], batch)
  return typed_like(zeros(shape), (params, batch, stage))


def send(
  boundary: Boundary,
  x: jax.Array,
  state: BoundaryState,
  parts: MicroBatches,
  number: jax.Array,
  stage: jax.Array,
) -> tuple[jax.Array, BoundaryState]:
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

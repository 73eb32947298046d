"""Runs the exchange of a transform on each shard of a worker.

A transform that is entrywise apart from its exchange runs on shards as a whole.
Any other one sees whole leaves, which XLA partitions, and only its channels run
on shards. Either way the state has one row per shard.
"""

from __future__ import annotations

import collections
import warnings
from typing import Any

import jax
import jax.numpy as jnp
import optax
from jax.sharding import Mesh, PartitionSpec

from jax_dsgd import checks, collectives, leaves, shards
from jax_dsgd.leaves import PyTree
from jax_dsgd.runtime import _entrywise, _modules

Transform = optax.GradientTransformationExtraArgs


def per_shard(
  tx: optax.GradientTransformation,
  specs: PyTree,
  mesh: Mesh | None,
  axis_name: collectives.Axes,
) -> Transform:
  """See `Workers.per_shard`."""
  mesh_axes = () if mesh is None else mesh.axis_names
  own_axes = collectives.axis_names(axis_name)
  inner_axes = tuple(name for name in mesh_axes if name not in own_axes)
  if not inner_axes:
    raise ValueError(
      "per_shard: workers must be on a mesh that has more axes than the workers' axis "
      f'{axis_name!r}, got {f"axes {mesh_axes}" if mesh_axes else "emulated workers"}'
    )
  inner = optax.with_extra_args_support(checks.transform('per_shard: tx', tx))
  by_shapes: dict[Any, Transform] = {}

  def transform_for(tree):
    shapes = tuple((p, x.shape) for p, x in jax.tree.leaves_with_path(tree))
    if shapes not in by_shapes:
      collectives.worker_count(axis_name)  # Raises outside of the workers.
      by_leaf = dict(jax.tree.leaves_with_path(jax.tree.broadcast(specs, tree)))
      params = {p: (shape, by_leaf.get(p, jax.P())) for p, shape in shapes}
      layout = shards.Layout(inner_axes, own_axes, params)
      wrap = _on_shards if _is_entrywise(inner, tree, layout) else _on_leaves
      by_shapes[shapes] = wrap(inner, layout)
    return by_shapes[shapes]

  def init(params):
    if leaves.is_placeholder(params):
      return inner.init(params)
    return collectives.vary_like_any(transform_for(params).init(params), params)

  def update(updates, state, params=None, **extra):
    collectives.require_varying(updates, axis_name)
    params = _modules.parameters(params)
    sharded = transform_for(updates if params is None else params)
    results = sharded.update(updates, state, params, **extra)
    # A scan needs the types that it began with.
    return collectives.vary_like(results, (updates, state))

  return Transform(init, update)


def _is_entrywise(tx: Transform, params: PyTree, layout: shards.Layout) -> bool:
  """Whether a transform, apart from its exchange, gives the same result on shards."""

  def trace(shapes):
    def first_step():
      x = _zeros(shapes)
      tx.update(x, tx.init(x), x)

    with warnings.catch_warnings(action='ignore'):
      return jax.make_jaxpr(layout.map(first_step, (), PartitionSpec()))().jaxpr

  try:
    on_shard = trace(jax.tree.map_with_path(layout.shard, params))
    # A transform that reduces over the shards itself was written for them.
    if any(collectives.communicates(on_shard, name) for name in layout.axes):
      return True
    on_leaves = trace(params)
  except (LookupError, TypeError, ValueError):
    # It needs whole shapes, or an argument such as `grad_fn`. Any other error
    # is raised again when it runs.
    return False
  first, second = map(_entrywise.signature, (on_shard, on_leaves))
  return collections.Counter(first) == collections.Counter(second)


def _zeros(like: PyTree) -> PyTree:
  """Returns zeros that have only the shapes and dtypes of a tree."""
  return jax.tree.map(lambda x: jnp.zeros(x.shape, x.dtype), like)


def _on_shards(tx: Transform, layout: shards.Layout) -> Transform:
  """Runs all of a transform on each shard."""

  def init(params):
    return layout.map(
      lambda params: shards.add_axis(tx.init(params)),
      (layout.specs(params),),
      layout.rows,
    )(params)

  def update(updates, state, params=None, **extra):
    # Python's integers stay static. Functions of whole parameters are dropped.
    static = {
      name: x
      for name, x in extra.items()
      if all(isinstance(leaf, int) for leaf in jax.tree.leaves(x))
    }
    extra = {
      name: x
      for name, x in extra.items()
      if name not in static and not callable(x)
    }

    def update_shard(updates, state, params, extra):
      updates, state = tx.update(
        updates, shards.drop_axis(state), params, **extra, **static
      )
      return updates, shards.add_axis(state)

    specs = layout.specs(updates)
    in_specs = (specs, layout.rows, layout.specs(params), PartitionSpec())
    return layout.map(update_shard, in_specs, (specs, layout.rows))(
      updates, state, params, extra
    )

  return Transform(init, update)


def _on_leaves(tx: Transform, layout: shards.Layout) -> Transform:
  """Runs a transform on whole leaves. Changing the layout of its state moves no data."""

  def init_whole(params):
    with shards.current(layout):
      return tx.init(params)

  def to_rows(state):
    whole = _without_channels(state)
    rows = layout.map(shards.add_axis, (layout.specs(whole),), layout.rows)
    return leaves.merge(rows(whole), state)

  def update(updates, state, params=None, **extra):
    like = updates if params is None else params
    shapes = jax.eval_shape(lambda: init_whole(_zeros(like)))
    specs = layout.specs(_without_channels(shapes))
    join = layout.map(shards.drop_axis, (layout.rows,), specs)
    whole = leaves.merge(join(_without_channels(state)), state)
    whole = collectives.vary(whole, layout.worker_axes)
    with shards.current(layout):
      updates, whole = tx.update(updates, whole, params, **extra)
    return updates, to_rows(whole)

  return Transform(lambda params: to_rows(init_whole(params)), update)


def _without_channels(state: PyTree) -> PyTree:
  """Puts None in place of the arrays of channels, which always have a row per shard."""

  def is_exchange(node):
    return type(node).__name__ == 'ExchangeState'

  def drop(node):
    if not is_exchange(node):
      return node
    return node._replace(channel=jax.tree.map(lambda x: None, node.channel))

  return jax.tree.map(drop, state, is_leaf=is_exchange)

"""Runs the exchange of a transform on each shard of a worker.

A transform that is entrywise apart from its exchange runs on shards as a whole.
Any other one sees whole leaves, which XLA partitions, and only its channels run
on shards. If it cannot, as when it cuts leaves up before its channels, it too
runs on shards as a whole, provided that it works leaf by leaf. The state always
has one row per shard.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

import jax
import optax
from jax.sharding import Mesh, PartitionSpec

from jax_dsgd import collectives
from jax_dsgd._internal import checks, entrywise, jaxprs, leaves, shards
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd._internal.optimizers import fronts
from jax_dsgd.runtime import _modules

Transform = optax.GradientTransformationExtraArgs

# Of shapes and types that do not fit, and of an axis that is not bound
_TRACING_ERRORS = (
  AssertionError,
  LookupError,
  NameError,
  TypeError,
  ValueError,
)


class _Programs(NamedTuple):
  """A transform traced for two shapes; None where that fails."""

  on_shard: entrywise.Program | None
  on_leaves: entrywise.Program | None


def per_shard(
  tx: optax.GradientTransformation,
  specs: PyTree,
  mesh: Mesh | None,
  axis_name: collectives.Axes,
  whole_leaves: bool | None,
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
  if not isinstance(whole_leaves, bool | None):
    raise ValueError(
      f'per_shard: whole_leaves must be True, False or None, got {whole_leaves!r}'
    )
  inner = fronts.clipping_inside(checks.transform('per_shard: tx', tx))
  by_shapes: dict[Any, Transform] = {}

  def transform_for(tree):
    shapes = tuple((p, x.shape) for p, x in jax.tree.leaves_with_path(tree))
    if shapes not in by_shapes or fronts.is_probing():
      collectives.worker_count(axis_name)  # Raises outside of the workers.
      by_leaf = dict(jax.tree.leaves_with_path(jax.tree.broadcast(specs, tree)))
      params = {p: (shape, by_leaf.get(p, jax.P())) for p, shape in shapes}
      layout = shards.Layout(inner_axes, own_axes, params)
      if fronts.is_probing():  # A trace without the methods must not decide.
        return _on_shards(inner, layout)
      like = jax.tree.map(leaves.shape_of, tree)
      by_shapes[shapes] = _choose(inner, like, layout, whole_leaves)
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


def _choose(
  tx: Transform, like: PyTree, layout: shards.Layout, whole_leaves: bool | None
) -> Transform:
  """Returns the transform on shards or on whole leaves, for parameters like these."""
  if whole_leaves is False:
    return _on_shards(tx, layout)
  programs = _trace(tx, like, layout, {})
  if _is_for_shards(programs, layout) or _is_entrywise(programs):
    return _on_shards(tx, layout)
  if whole_leaves:
    return _on_leaves(tx, layout)
  return _prefer_leaves(tx, like, layout, programs)


def _prefer_leaves(
  tx: Transform, like: PyTree, layout: shards.Layout, programs: _Programs
) -> Transform:
  """Runs a transform on whole leaves; if it fails there, on shards where that is right."""
  on_leaves = _on_leaves(tx, layout)
  on_shards = _on_shards(tx, layout)
  chosen = None

  def init(params):
    try:
      return on_leaves.init(params)
    except _TRACING_ERRORS:
      # Without programs, `update` decides: it may need further arguments.
      if programs.on_shard is not None and _needs_leaves(programs, layout):
        raise
    return on_shards.init(params)

  def update(updates, state, params=None, **extra):
    nonlocal chosen
    if chosen is not None:
      return chosen.update(updates, state, params, **extra)
    try:
      results = on_leaves.update(updates, state, params, **extra)
    except _TRACING_ERRORS:
      traced = programs
      if traced.on_shard is None:
        traced = _trace(tx, like, layout, extra)
      if _needs_leaves(traced, layout):
        raise
      results = on_shards.update(updates, state, params, **extra)
      _require_entrywise(traced, layout)
      chosen = on_shards
    else:
      chosen = on_leaves
    return results

  return Transform(init, update)


def _needs_leaves(programs: _Programs, layout: shards.Layout) -> bool:
  """Whether a transform fails on shards, or is wrong there.

  The scale of a leaf may be that of a shard. But a global norm would let the
  copies of replicated leaves diverge, and a part of a matrix is no substitute.
  """
  if programs.on_shard is None:
    return True
  if programs.on_leaves is None or _is_for_shards(programs, layout):
    return False
  on_shard, on_leaves = map(jaxprs.without_dead_code, programs)
  changed = entrywise.differences(on_shard, on_leaves)
  if any(x.is_matrix_product for x in changed):
    return True
  return bool(changed) and entrywise.joins_leaves(on_shard)


def _require_entrywise(programs: _Programs, layout: shards.Layout) -> None:
  """Raises if a transform that runs on shards was meant to give other results."""
  if programs.on_leaves is None or _is_for_shards(programs, layout):
    return
  if not _is_entrywise(programs):
    raise ValueError(
      'per_shard: this transform cannot run on whole leaves, so its norms and scales would be '
      'those of a shard; pass whole_leaves=False to accept that, or chain what needs whole leaves '
      'outside of per_shard'
    )


def _trace(
  tx: Transform, like: PyTree, layout: shards.Layout, extra: Mapping[str, Any]
) -> _Programs:
  """Traces a transform as it would run on one device, for both shapes."""
  programs = {}  # `shard_map` can only return arrays.

  def on_device():
    shard = jax.tree.map_with_path(layout.shard, like)
    for name, shapes in (('on_shard', shard), ('on_leaves', like)):
      programs[name] = entrywise.trace(tx, shapes, layout.worker_axes, extra)

  jax.eval_shape(layout.map(on_device, (), PartitionSpec()))
  return _Programs(**programs)


def _is_for_shards(programs: _Programs, layout: shards.Layout) -> bool:
  """Whether a transform reduces over the shards itself."""
  return programs.on_shard is not None and any(
    collectives.communicates(programs.on_shard, name) for name in layout.axes
  )


def _is_entrywise(programs: _Programs) -> bool:
  """Whether a transform, apart from its exchange, gives the same result on shards."""
  if programs.on_shard is None or programs.on_leaves is None:
    return False
  return not entrywise.differences(*programs)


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
    shapes = jax.eval_shape(lambda: init_whole(entrywise.zeros(like)))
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
  return leaves.map_kind(
    lambda x: x.without_channel(), state, shards.HasChannel
  )

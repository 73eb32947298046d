"""Workers that are slices of a mesh, with their models sharded inside."""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

import jax
import numpy as np
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from jax_dsgd import collectives
from jax_dsgd._internal import checks, leaves, shards
from jax_dsgd._internal.leaves import PyTree


def fsdp_specs(tree: PyTree, mesh: Mesh, axis_name: str) -> PyTree:
  """Cuts every parameter along its largest dimension that an axis of the mesh divides.

  This is the usual layout of fully sharded data parallelism. Small leaves, and
  those that cannot be cut evenly, are whole on all devices of a worker.

  Args:
    tree: one model: arrays, or their shapes.
    mesh: the mesh.
    axis_name: the axis inside a worker to cut along.

  Returns:
    The PartitionSpec of each leaf, as `Workers.replicate` takes it.

  >>> from jax_dsgd import runtime
  >>> mesh = runtime.make_mesh(workers=2, model=4)
  >>> fsdp_specs({'kernel': jnp.zeros((6, 8)), 'bias': jnp.zeros(6)}, mesh, 'model')
  {'bias': P(), 'kernel': P(None, 'model')}
  """
  checks.choice('fsdp_specs: axis_name', axis_name, mesh.axis_names)
  axes = {axis_name: mesh.shape[axis_name]}
  return jax.tree.map(
    lambda x: shards.completed_spec((), x.shape, axes), leaves.arrays(tree)
  )


def without_axes(spec: PartitionSpec, axes: Collection[str]) -> PartitionSpec:
  """Returns a spec without some axes of the mesh."""

  def drop(names):
    if not isinstance(names, (str, tuple)):
      return names
    return tuple(x for x in jax.tree.leaves(names) if x not in axes) or None

  return PartitionSpec(*map(drop, spec))


def row_shardings(
  specs: PyTree, mesh: Mesh | None, axis_name: collectives.Axes
) -> PyTree:
  """Returns the sharding of the rows of leaves that have these specs inside a worker.

  Raises:
    ValueError: emulated workers.
  """
  if mesh is None:
    raise ValueError(
      'specs must be None for emulated workers, which hold whole models'
    )

  def of_rows(spec):
    return NamedSharding(mesh, PartitionSpec(axis_name, *spec))

  return jax.tree.map(of_rows, specs)


def put(rows: PyTree, shardings: PyTree) -> PyTree:
  """Moves arrays to the devices of a sharding; every process holds all of them."""
  if jax.process_count() == 1:
    return jax.device_put(rows, shardings)
  # device_put would send everything to all processes, to compare it. A program
  # takes NumPy arrays as they are, but no keys.
  words = jax.tree.map(lambda x: np.asarray(leaves.to_words(x)), rows)

  def restore_keys(words):
    return jax.tree.map(leaves.from_words, words, rows)

  return jax.jit(restore_keys, out_shardings=shardings)(words)


def is_described(tree: PyTree) -> bool:
  """Whether a tree has shapes in place of arrays."""
  return any(isinstance(x, jax.ShapeDtypeStruct) for x in jax.tree.leaves(tree))


def describe(shapes: PyTree, shardings: PyTree) -> PyTree:
  """Returns the shapes with their shardings; None where the compiler chooses."""
  arrays, structure = jax.tree.flatten(shapes)
  by_leaf = structure.flatten_up_to(
    jax.tree.broadcast(shardings, shapes, is_leaf=lambda x: x is None)
  )
  return structure.unflatten(
    jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=sharding)
    for x, sharding in zip(arrays, by_leaf, strict=True)
  )


def like_params(state: PyTree, params: PyTree) -> PyTree:
  """Returns shardings for a state: moments are sharded like their parameters.

  A leaf of the state belongs to a parameter if its path ends with the
  parameter's, and it has the shape of all or some of its layers. The others
  have None, so that the compiler chooses.

  Args:
    state: shapes of a state with one row per worker.
    params: arrays with one row per worker.
  """
  by_path = dict(jax.tree.leaves_with_path(params))

  def sharding_of(path, x):
    found = (_sharding_like(x, p) for p in shards.by_ending(path, by_path))
    return next((s for s in found if s is not None), None)

  return jax.tree_util.tree_map_with_path(sharding_of, state)


def _sharding_like(x: Any, param: Any) -> Any:
  """Returns the parameter's sharding if x has its shape, or that of some of its layers."""
  sharding = getattr(param, 'sharding', None)  # None while tracing
  if sharding is None or x.ndim != param.ndim:
    return None
  is_cut = np.not_equal(x.shape, param.shape)
  is_sharded = np.not_equal(sharding.shard_shape(param.shape), param.shape)
  fits = is_cut.sum() <= 1 and not (is_cut & is_sharded).any()
  return sharding if fits else None

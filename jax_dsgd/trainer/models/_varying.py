"""Runs a part of a worker's function with `check_vma=False`."""

from __future__ import annotations

import importlib
from collections.abc import Callable

import jax
from jax.sharding import PartitionSpec

from jax_dsgd._internal.leaves import PyTree


def unchecked(
  function: Callable[..., PyTree], spec: PartitionSpec, *args: PyTree
) -> PyTree:
  """Calls a function on each device of a worker, inside the workers' `shard_map`.

  Args:
    function: it sees no varying axes, and must not communicate between workers.
    spec: that of all arguments and results, over the axes inside a worker.
    *args: its arguments. The results vary over the same axes as these.
  """

  def on_device(*args):
    return function(*jax.tree.map(_unmarked, args))

  is_whole = jax.sharding.get_abstract_mesh().are_all_axes_manual
  if is_whole and jax.__version_info__ >= (0, 12, 1):
    return _marked(_over_no_axis(on_device, *args), args)
  results = jax.shard_map(
    on_device, in_specs=spec, out_specs=spec, check_vma=False
  )(*args)
  return _marked(results, args)


def _over_no_axis(function: Callable[..., PyTree], *args: PyTree) -> PyTree:
  """Binds a `shard_map` that makes no further axis manual, which `jax.shard_map` refuses.

  JAX has no other way to turn `check_vma` off. A further mesh axis of size 1 would
  do, but would keep the compressors' kernels from running.
  """
  flatten = importlib.import_module('jax._src.flattree').flatten
  primitive = importlib.import_module('jax._src.shard_map').shard_map_p
  arrays, structure = jax.tree.flatten(args)

  def body(*arrays):
    results = flatten(function(*structure.unflatten(arrays)))
    return results.with_aux((PartitionSpec(),) * len(results))

  return primitive.bind(
    *arrays,
    subfuns=(body,),
    mesh=jax.sharding.get_abstract_mesh(),
    in_specs=(PartitionSpec(),) * len(arrays),
    check_vma=False,
    newly_manual_axes=frozenset(),
    debug_info=jax.api_util.debug_info('shard_map', body, arrays, {}),
  ).unflatten()


def _unmarked(x: jax.Array) -> jax.Array:
  """Drops the varying axes from a type, as any operation does under `check_vma=False`."""
  return x[None][0]


def _marked(tree: PyTree, like: PyTree) -> PyTree:
  """Returns the same values, typed as varying over the axes of any leaf of `like`."""
  varying = frozenset().union(
    *(jax.typeof(x).mat.varying for x in jax.tree.leaves(like))
  )

  def mark(x):
    missing = tuple(varying - jax.typeof(x).mat.varying)
    return jax.lax.pcast(x, missing, to='varying')

  return jax.tree.map(mark, tree)

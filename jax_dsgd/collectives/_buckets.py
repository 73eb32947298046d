"""Reduces the leaves of a tree in buckets, one after the other."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import jax
import jax.numpy as jnp

from jax_dsgd import leaves
from jax_dsgd.leaves import PyTree


def bucket_of(tree: PyTree, bucket: Sequence[int]) -> PyTree:
  """Returns the tree with None in place of the leaves whose numbers are not listed."""
  arrays, treedef = jax.tree.flatten(tree)
  members = set(bucket)
  return treedef.unflatten(
    x if i in members else None for i, x in enumerate(arrays)
  )


def in_buckets(
  reduce: Callable[[PyTree], PyTree],
  tree: PyTree,
  buckets: Sequence[Sequence[int]],
) -> PyTree:
  """Applies a reduction to one bucket of leaves after the other.

  XLA merges all-reduces that do not depend on each other, so that all of them
  wait for the last gradient. Here each bucket depends on the result of the one
  before, and on nothing else but its own leaves.

  Args:
    reduce: from a tree to its sum or mean over workers.
    tree: this worker's values, all of them communicated.
    buckets: the numbers of the leaves of each bucket, in the order of sending.
  """
  result = tree
  arrived = None
  for bucket in buckets:
    part = bucket_of(tree, bucket)
    if arrived is not None:
      part = _after(arrived, part)
    arrived = reduce(part)
    result = leaves.merge(arrived, result)
  return result


def _after(earlier: PyTree, tree: PyTree) -> PyTree:
  """Returns the same tree, as a value that depends on every leaf of an earlier one."""
  # The barrier keeps the dependency out of the fusions that compute the leaves.
  earlier, tree = jax.lax.optimization_barrier((earlier, tree))

  # XLA removes barriers before it last merges collectives. So also select by a
  # condition that no number meets, nor NaN, which XLA does not know.
  corners = [x[(0,) * x.ndim].real for x in jax.tree.leaves(earlier)]
  never = jnp.stack([(x > 0) & (x < 0) for x in corners]).any()
  return jax.tree.map(lambda x: jnp.where(never, 0, x), tree)

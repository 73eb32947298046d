"""The types of values that enter and leave a `shard_map` with `check_vma=False`."""

from __future__ import annotations

import jax

from jax_dsgd._internal.leaves import PyTree


def unmarked(x: jax.Array) -> jax.Array:
  """Drops the varying axes from a type, as any operation does under `check_vma=False`."""
  return x[None][0]


def marked(tree: PyTree, like: PyTree) -> PyTree:
  """Returns the same values, typed as varying over the axes of any leaf of `like`."""
  varying = frozenset().union(
    *(jax.typeof(x).mat.varying for x in jax.tree.leaves(like))
  )

  def mark(x):
    missing = tuple(varying - jax.typeof(x).mat.varying)
    return jax.lax.pcast(x, missing, to='varying')

  return jax.tree.map(mark, tree)

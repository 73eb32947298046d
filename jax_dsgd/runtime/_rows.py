"""Trees with one row per worker."""

from __future__ import annotations

import jax
import jax.numpy as jnp

from jax_dsgd._internal import leaves
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.runtime import _modules


def repeat(tree: PyTree, count: int) -> PyTree:
  """Returns equal rows of a tree, apart from the random streams of Flax NNX."""

  def own_streams(keys):
    return jax.vmap(_modules.fold_in)(keys, jnp.arange(count))

  rows = jax.tree.map(
    lambda x: jnp.broadcast_to(x, (count, *jnp.shape(x))), tree
  )
  return _modules.map_streams(own_streams, rows)


def cut(batch: PyTree, count: int, parts: str = 'workers') -> PyTree:
  """Cuts a global batch into rows: [B, ...] becomes [W, B/W, ...].

  Raises:
    ValueError: naming a leaf whose first axis is not a multiple of W.
  """

  def cut_leaf(path, x):
    shape = jnp.shape(x)
    if not shape or shape[0] % count:
      raise ValueError(
        f'leaf {leaves.leaf_name(path)!r} of the batch must have a first axis that is a multiple '
        f'of {count} {parts}, got shape {shape}'
      )
    return x.reshape(count, shape[0] // count, *shape[1:])

  return jax.tree_util.tree_map_with_path(cut_leaf, batch)


def average(rows: PyTree) -> PyTree:
  """Returns the mean over rows of every float leaf, in its dtype; the first row of other leaves.

  >>> average({'x': jnp.array([1.0, 2.0]), 'steps': jnp.array([7, 7])})['x'].tolist()
  1.5
  """

  def average_leaf(x):
    if not leaves.is_array(x):
      return x
    return (
      x.mean(0).astype(x.dtype)
      if jnp.issubdtype(x.dtype, jnp.inexact)
      else leaves.first_row(x)
    )

  return jax.tree.map(average_leaf, rows)


def consensus_distance(rows: PyTree) -> jax.Array:
  """Returns how far workers are from their mean: `sqrt(mean_w |x_w - mean x|^2)`.

  The norm is over all float leaves.

  >>> consensus_distance({'x': jnp.array([1.0, 3.0])}).tolist()
  1.0
  """
  total = jnp.zeros(())
  for x in jax.tree.leaves(leaves.arrays(rows)):
    if jnp.issubdtype(x.dtype, jnp.inexact):
      x = x.astype(jnp.float32)
      total = total + jnp.sum((x - x.mean(0, keepdims=True)) ** 2) / x.shape[0]
  return jnp.sqrt(total)

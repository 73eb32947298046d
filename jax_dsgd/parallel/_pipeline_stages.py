"""Distributes the layers of a model over the stages of a pipeline."""

from __future__ import annotations

from collections.abc import Sequence

import jax
import jax.numpy as jnp
import numpy as np

from jax_dsgd._internal import checks, leaves
from jax_dsgd._internal.leaves import PyTree


def split_stages(params: PyTree, layers: Sequence[int]) -> PyTree:
  """Returns the parameters of each stage, each leaf [stages, ...].

  Args:
    params: a dict with the parameters `'first'`, `'layers'` (each leaf [L, ...])
      and `'last'` of a `StagedModel`, and optionally `'shared'`.
    layers: how many layers each stage has, in order; the sum is L.

  Returns:
    Rows as from `Workers.replicate`. All stages have as much room as the one
    with the most layers; the rest is filled with copies, which are not used.
    They also have their own `'first'` and `'last'`, of which only those of the
    first and of the last stage are used and trained. Each stage has a copy of
    `'shared'`.

  Raises:
    ValueError: a leaf without L layers.

  >>> params = {'first': (), 'layers': jnp.array([5, 6, 7]), 'last': jnp.array(9)}
  >>> rows = split_stages(params, [1, 2])
  >>> rows['layers'].tolist(), rows['last'].tolist()
  ([[5, 5], [6, 7]], [9, 9])
  """
  counts = checks.integers('split_stages: layers', layers, at_least=0)
  total = sum(counts)
  for path, x in jax.tree_util.tree_leaves_with_path(params['layers']):
    if not jnp.ndim(x) or len(x) != total:
      raise ValueError(
        f'split_stages: layers must add up to the first axis of leaf {leaves.leaf_name(path)!r} '
        f'of shape {jnp.shape(x)}, got {list(counts)}'
      )

  # Which layer is at each place of each stage, [stages, places].
  starts = np.cumsum((0, *counts[:-1]))
  places = np.arange(max(counts))
  last_place = np.maximum(np.array(counts) - 1, 0)
  table = starts[:, None] + np.minimum(places, last_place[:, None])
  table = np.minimum(table, total - 1)

  def repeat(x):
    return jnp.broadcast_to(x, (len(counts), *jnp.shape(x)))

  def share(x):
    # Each copy's gradient is already the sum over stages, so only one counts.
    copies = jax.lax.stop_gradient(repeat(x))
    return copies.at[0].set(x)

  rows = {
    'first': jax.tree.map(repeat, params['first']),
    'layers': jax.tree.map(lambda x: jnp.asarray(x)[table], params['layers']),
    'last': jax.tree.map(repeat, params['last']),
  }
  if 'shared' in params:
    rows['shared'] = jax.tree.map(share, params['shared'])
  return rows


def join_stages(rows: PyTree, layers: Sequence[int]) -> PyTree:
  """Returns the whole model: undoes `split_stages`, also after training.

  Args:
    rows: the parameters of each stage.
    layers: as for `split_stages`.

  >>> params = {'first': (), 'layers': jnp.array([5, 6, 7]), 'last': jnp.array(9)}
  >>> join_stages(split_stages(params, [1, 2]), [1, 2])['layers'].tolist()
  [5, 6, 7]
  """
  counts = checks.integers('join_stages: layers', layers, at_least=0)

  def join(x):
    return jnp.concatenate([x[i, :count] for i, count in enumerate(counts)])

  params = {
    'first': jax.tree.map(lambda x: x[0], rows['first']),
    'layers': jax.tree.map(join, rows['layers']),
    'last': jax.tree.map(lambda x: x[-1], rows['last']),
  }
  if 'shared' in rows:
    params['shared'] = jax.tree.map(lambda x: x[0], rows['shared'])
  return params

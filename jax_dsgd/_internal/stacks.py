"""Stacks short leaves that are alike, such as the biases of all layers, to compile them once."""

from __future__ import annotations

import collections
import functools
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jax_dsgd._internal import devices, shards
from jax_dsgd._internal.leaves import PyTree

SHORT = 1 << 14  # The largest leaf that shares one stack with all equal ones

Groups = list[list[int]]  # The indices of the leaves in each stack


def stack(arrays: Sequence[PyTree], groups: Groups) -> list[PyTree]:
  """Returns one array or tree per group. A single leaf gets no further axis."""
  members = ([arrays[i] for i in group] for group in groups)
  return [
    jax.tree.map(lambda *x: jnp.stack(x), *xs) if xs[1:] else xs[0]
    for xs in members
  ]


def unstack(stacks: Sequence[Any], groups: Groups) -> list[Any]:
  """Undoes `stack`, for arrays or None."""
  arrays = {}
  for group, x in zip(groups, stacks, strict=True):
    if x is None or not group[1:]:
      parts = [x] * len(group)
    elif devices.platform() == 'cpu':
      parts = [row[0] for row in devices.split(x, [1] * len(x))]
    else:
      parts = jnp.unstack(x)
    arrays.update(zip(group, parts, strict=True))
  return [arrays[i] for i in range(len(arrays))]


def map_alike(
  function: Callable[..., tuple[Any, Any]],
  kinds: PyTree,
  *trees: PyTree,
  rows: Any = None,
) -> tuple[PyTree, Any]:
  """Maps a function over leaves, in one batch for the short ones of equal kind and shape.

  Args:
    function: `(kind, row, *leaves) -> (leaf, row)`. Either result may be None for all leaves.
    kinds: a tree of hashable values.
    *trees: like `kinds`, with arrays, trees of them or None in place of its leaves.
    rows: arrays with one row per leaf.

  Returns:
    The tree of the first results, and the stack of the second ones.

  >>> tree = [jnp.ones(2), jnp.ones(3), jnp.zeros(2)]
  >>> map_alike(lambda _, row, x: (None, row * x.sum()), [0] * 3, tree, rows=jnp.arange(1, 4))[1]
  Array([2., 6., 0.], dtype=float32)
  """
  flat, structure = jax.tree.flatten(kinds)
  if not flat:
    return kinds, None
  operands = list(zip(*map(structure.flatten_up_to, trees), strict=True))
  alike = collections.defaultdict(list)
  for i, (kind, args) in enumerate(zip(flat, operands, strict=True)):
    arrays, shape = jax.tree.flatten(args)
    # A stack of shards would need collectives.
    is_short = devices.is_whole() and all(x.size <= SHORT for x in arrays)
    alike[(kind, shape, *map(jax.typeof, arrays)) if is_short else i].append(i)
  groups = list(alike.values())

  order = np.array([i for group in groups for i in group], int)
  by_group = jax.tree.map(
    lambda x: devices.split(shards.replicated(x)[order], [*map(len, groups)]),
    rows,
  )
  new_leaves, new_rows = [], []
  for k, args in enumerate(stack(operands, groups)):
    of_kind = functools.partial(function, flat[groups[k][0]])
    row = jax.tree.map(lambda _, parts, k=k: parts[k], rows, by_group)
    if groups[k][1:]:
      leaf, row = jax.vmap(of_kind, axis_size=len(groups[k]))(row, *args)
    else:
      # A GPU would fuse the kernels of leaves that read one array, and could not send them early.
      row = jax.lax.optimization_barrier(shards.drop_axis(row))
      leaf, row = of_kind(row, *args)
      if devices.platform() != 'cpu':
        # Fused into the stack of all rows, this leaf's work would be scheduled after the last one.
        row = jax.lax.optimization_barrier(row)
      row = shards.add_axis(row)
    new_leaves.append(leaf)
    new_rows.append(row)
  tree = structure.unflatten(unstack(new_leaves, groups))
  return tree, jax.tree.map(
    lambda *x: shards.replicated(jnp.concatenate(x))[order.argsort()], *new_rows
  )

"""Compresses equal vectors in one batch, such as the biases of all layers.

Most leaves of a model are vectors. One by one, they take longer to trace and to
compile than its matrices.
"""

from __future__ import annotations

import collections
import functools
from collections.abc import Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from jax_dsgd import compressors
from jax_dsgd._internal import leaves
from jax_dsgd._internal.leaves import PyTree

_LONGEST = 1 << 14  # entries of a vector that is copied into a stack


class _Structure(NamedTuple):
  """The structure of a tree, and which of its leaves each stack holds."""

  treedef: Any
  groups: list[list[int]]

  def unflatten(self, stacks: Sequence[jax.Array]) -> PyTree:
    arrays = {}
    for group, x in zip(self.groups, stacks, strict=True):
      parts = jnp.unstack(x) if len(group) > 1 else [x]
      arrays.update(zip(group, parts, strict=True))
    return self.treedef.unflatten([arrays[i] for i in range(len(arrays))])


def stack_vectors(
  coder: compressors.TreeCoder, tree: PyTree
) -> tuple[compressors.TreeCoder, list[jax.Array]]:
  """Returns a coder that encodes stacks and decodes to the tree, and the stacks.

  Each vector keeps its own key and payload.
  """
  groups = collections.defaultdict(list)
  for i, (compressor, like, _) in enumerate(coder.leaves):
    is_short = like.ndim == 1 and like.size <= _LONGEST
    is_stacked = is_short and not compressor.summable
    groups[(id(compressor), like) if is_stacked else i].append(i)

  arrays = jax.tree.leaves(tree)
  coders = []
  stacks = []
  for group in groups.values():
    leaf = coder.leaves[group[0]]
    x = arrays[group[0]]
    if len(group) > 1:
      x = jnp.stack([arrays[i] for i in group])
      keys = jnp.stack([coder.leaves[i].key for i in group])
      leaf = compressors.LeafCoder(
        batched(leaf.compressor), leaves.shape_of(x), keys
      )
    coders.append(leaf)
    stacks.append(x)
  structure = _Structure(coder.structure, list(groups.values()))
  return compressors.TreeCoder(tuple(coders), structure), stacks


@leaves.cached
def batched(compressor: compressors.Compressor) -> compressors.Compressor:
  """Returns the compressor of a stack of vectors, which takes one key per vector."""

  def mapped(method, axis, data, *arguments):
    *rest, like, keys = arguments
    row = jax.ShapeDtypeStruct(like.shape[1:], like.dtype)

    def of_row(data, key):
      return method(compressors.LeafCoder(compressor, row, key), data, *rest)

    return jax.vmap(of_row, (axis, 0))(data, keys)

  return compressors.Compressor(
    name=compressor.name,
    encode=jax.vmap(compressor.encode),
    decode=functools.partial(mapped, compressors.LeafCoder.decode, 0),
    decode_sum=functools.partial(mapped, compressors.LeafCoder.decode_sum, 1),
    senders=functools.partial(mapped, compressors.LeafCoder.senders, 1),
    by_feature=True,  # The stack keeps its axes.
  )

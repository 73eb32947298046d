"""Compresses equal leaves in one batch, such as the biases or the kernels of all layers.

One by one, they take time to trace and to compile in proportion to their number.
Each leaf of a stack keeps its own key and payload, so results do not change.
"""

from __future__ import annotations

import collections
import functools
from collections.abc import Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from jax_dsgd import collectives, compressors
from jax_dsgd._internal import devices, leaves, stacks
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd._internal.stacks import Groups

_LARGEST = 1 << 26  # The most entries of a stack, which is a copy
# Stacks per shape, so that the last layers are sent during the backward pass
_PARTS = 3


class _Structure(NamedTuple):
  """The structure of a tree, and which of its leaves each stack holds."""

  treedef: Any
  groups: Groups

  def unflatten(self, arrays: Sequence[jax.Array]) -> PyTree:
    return self.treedef.unflatten(stacks.unstack(arrays, self.groups))


def groups_of(coder: compressors.TreeCoder, *, vectors: bool) -> Groups:
  """Groups equal leaves: on GPUs all, and elsewhere short ones if `vectors`.

  The kernels of CPUs and TPUs take single matrices. Sites may have other devices than
  each other, and must agree on their messages.
  """
  is_gpu = devices.platform() == 'gpu' and collectives.cut_axis.value is None
  equal = collections.defaultdict(list)
  for i, (compressor, like, _) in enumerate(coder.leaves):
    is_vector = vectors and like.ndim == 1 and like.size <= stacks.SHORT
    is_stacked = (is_gpu or is_vector) and not compressor.summable
    equal[(id(compressor), like) if is_stacked else i].append(i)

  groups = []
  for members in equal.values():
    size = coder.leaves[members[0]].shape.size
    length = len(members)
    if size > stacks.SHORT:
      length = max(min(-(-length // _PARTS), _LARGEST // size), 1)
    groups += [members[i : i + length] for i in range(0, len(members), length)]
  return sorted(groups)


def stacked(
  coder: compressors.TreeCoder, groups: Groups, axis: int = 0
) -> compressors.TreeCoder:
  """Returns the coder that encodes the result of `stacks.stack`, and decodes to the tree.

  The payloads of a group are stacked along `axis`.
  """

  def of_group(group):
    leaf = coder.leaves[group[0]]
    if len(group) == 1:
      return leaf
    like = leaf.shape
    return compressors.LeafCoder(
      batched(leaf.compressor, axis),
      jax.ShapeDtypeStruct((len(group), *like.shape), like.dtype),
      jnp.stack([coder.leaves[i].key for i in group]),
    )

  structure = _Structure(coder.structure, groups)
  return compressors.TreeCoder(tuple(map(of_group, groups)), structure)


def stack_equal(
  coder: compressors.TreeCoder, tree: PyTree, *, vectors: bool = True
) -> tuple[compressors.TreeCoder, list[jax.Array]]:
  """Returns the coder of a tree's stacks, and the stacks."""
  groups = groups_of(coder, vectors=vectors)
  return stacked(coder, groups), stacks.stack(jax.tree.leaves(tree), groups)


@leaves.cached
def batched(
  compressor: compressors.Compressor, axis: int = 0
) -> compressors.Compressor:
  """Returns the compressor of a stack of leaves, which takes one key per leaf."""

  def encode(key, x):
    return compressors.LeafCoder(compressor, leaves.shape_of(x), key).encode(x)

  def mapped(method, axis, data, *arguments):
    *rest, like, keys = arguments
    row = jax.ShapeDtypeStruct(like.shape[1:], like.dtype)

    def of_row(data, key):
      return method(compressors.LeafCoder(compressor, row, key), data, *rest)

    return jax.vmap(of_row, (axis, 0))(data, keys)

  def decode_sum(payloads, like, keys):
    total = mapped(methods.decode_sum, axis + 1, payloads, like, keys)
    # XLA would compile the whole sum again for each matrix that it is sliced into.
    return jax.lax.optimization_barrier(total) if like.ndim > 2 else total

  methods = compressors.LeafCoder
  return compressors.Compressor(
    name=compressor.name,
    encode=jax.vmap(encode, out_axes=axis),
    decode=functools.partial(mapped, methods.decode, axis),
    decode_sum=decode_sum,
    senders=functools.partial(mapped, methods.senders, axis + 1),
    by_feature=True,  # The stack keeps its axes.
  )

"""The buffers in which the leaves of a tree are sent."""

from __future__ import annotations

import collections
import math
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp

from jax_dsgd._internal import custom_rules, shards
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.collectives import _bit_packing, _buckets
from jax_dsgd.collectives._axes import (
  Axes,
  axis_names,
  cut_axis,
  uses_gloo,
  worker_count,
)

_LARGE_BYTES = 1 << 15  # Smaller leaves share a flat buffer.
# From here on, the copy out of a gathered stack costs more than another message.
_ALONE_BYTES = 1 << 19
_ALONE_BYTES_OVER_GLOO = 1 << 22  # Each message costs its latency.


@shards.part_of_exchange
def through_buffers(
  collective: Callable[[jax.Array], jax.Array],
  tree: PyTree,
  axis_name: Axes,
  *,
  row_axes: int = 0,
) -> PyTree:
  """Moves large leaves in stacks of equal widths, and the others in flat buffers.

  Flattening changes the layout on TPU, which takes longer than compression. Gloo
  gets one flat buffer for all but the largest leaves.
  See `through_flat_buffers` for the arguments. Derivatives move leaf by leaf, as floats.
  """

  def move(tree):
    if _buckets.is_one_buffer():
      # The barriers keep the offsets out of the kernels, so that equal leaves share these.
      barrier = jax.lax.optimization_barrier
      return barrier(
        through_flat_buffers(collective, barrier(tree), row_axes=row_axes)
      )
    return _buckets.during_backward_pass(
      lambda part: _in_stacks(collective, part, row_axes), tree
    )

  if cut_axis.value is not None:
    return move(tree)
  axes = [(name, worker_count(name)) for name in axis_names(axis_name)]
  return custom_rules.as_linear_map(move, collective, tree, axes)


def _in_stacks(
  collective: Callable[[jax.Array], jax.Array], tree: PyTree, row_axes: int
) -> PyTree:
  arrays, treedef = jax.tree.flatten(tree)
  groups = collections.defaultdict(list)
  small = {}
  for i, x in enumerate(arrays):
    if is_alone_over_gloo(x):
      groups[i].append(i)
    elif uses_gloo() or not _keeps_shape(x, row_axes):
      small[i] = x
    else:
      # An all-to-all always stacks: on many chips each one compiles slowly, and
      # it returns no more to copy than it was given.
      is_alone = not row_axes and x.size * x.dtype.itemsize >= _ALONE_BYTES
      groups[i if is_alone else (x.shape[row_axes + 1 :], x.dtype)].append(i)
  results = through_flat_buffers(collective, small, row_axes=row_axes)

  for members in groups.values():
    stack = jnp.concatenate([arrays[i] for i in members], axis=row_axes)
    is_narrow = stack.dtype.itemsize < 4  # XLA may widen such floats.
    word = _bit_packing.word_of(stack.dtype) if is_narrow else stack.dtype
    moved = collective(stack.view(word))
    lengths = [arrays[i].shape[row_axes] for i in members]
    axis = moved.ndim - stack.ndim + row_axes
    parts = jax.lax.split(moved.view(stack.dtype), lengths, axis)
    results.update(zip(members, parts, strict=True))
  return jax.tree.unflatten(treedef, [results[i] for i in range(len(arrays))])


def is_alone_over_gloo(x: jax.Array) -> bool:
  """Whether Gloo sends a leaf by itself: without a copy, and as soon as it is ready."""
  return x.size * x.dtype.itemsize >= _ALONE_BYTES_OVER_GLOO and uses_gloo()


def _keeps_shape(x: jax.Array, row_axes: int) -> bool:
  """Whether a leaf is large, and has rows that TPU need not pad much."""
  return (
    x.ndim > row_axes + 1
    and x.size * x.dtype.itemsize >= _LARGE_BYTES
    and x.shape[-1] >= 128
    # The flat rest keeps its alignment, see `gather_filler`.
    and x.size % 128 == 0
  )


@shards.part_of_exchange
def through_flat_buffers(
  collective: Callable[[jax.Array], jax.Array],
  tree: PyTree,
  *,
  row_axes: int = 0,
  word_of: Callable[[Any], Any] | None = None,
) -> PyTree:
  """Applies a collective to one flat buffer per word size instead of to every leaf.

  Numbers are sent as their bits, in unsigned words of 1, 2 or 4 bytes. So
  values and indices of one size share a buffer, and no compiler widens a float
  before it is sent, as XLA does with bfloat16 on CPU.

  Args:
    collective: moves a buffer between workers; it may add leading axes.
    tree: the leaves to send.
    row_axes: how many leading axes all leaves share; these stay axes of the
      buffer.
    word_of: from a leaf's dtype to the dtype it is sent in.
  """
  arrays, treedef = jax.tree.flatten(tree)
  words = [(word_of or _bit_packing.word_of)(x.dtype) for x in arrays]
  if word_of is None and (uses_gloo() or _buckets.is_one_buffer()):
    words = _bit_packing.with_shared_word(words, arrays)
  results: list[jax.Array | None] = [None] * len(arrays)
  for word in dict.fromkeys(words):
    # Concatenate all leaves of this word size, and send them together.
    members = [i for i, own_word in enumerate(words) if own_word == word]
    flat = [_bit_packing.as_words(arrays[i], word, row_axes) for i in members]
    buffer = collective(
      flat[0] if len(flat) == 1 else jnp.concatenate(flat, axis=-1)
    )

    # Cut the buffer that arrived back into leaves.
    start = 0
    for i, part in zip(members, flat, strict=True):
      piece = buffer[..., start : start + part.shape[-1]]
      shape = arrays[i].shape[row_axes:]
      entries = piece.view(arrays[i].dtype)[..., : math.prod(shape)]
      results[i] = entries.reshape(buffer.shape[:-1] + shape)
      start += part.shape[-1]
  return jax.tree.unflatten(treedef, results)

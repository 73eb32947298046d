"""Reduces the leaves of a tree in buckets, one after the other."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp

from jax_dsgd._internal import devices, leaves
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.collectives._axes import cut_axis

# On GPUs. Each bucket costs the latency of its messages.
_MOST_BUCKETS = 8
_LEAST_BYTES = 1 << 18
_APART_BYTES = 1 << 22

_one_buffer = jax.make_user_context(False)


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
  apart_from: float = math.inf,
) -> PyTree:
  """Applies a reduction to one bucket of leaves after the other.

  XLA merges all-reduces that do not depend on each other, so that all of them
  wait for the last gradient. Here each bucket depends on the result of the one
  before, and on nothing else but its own leaves.

  Args:
    reduce: from a tree to its sum or mean over workers.
    tree: this worker's values, all of them communicated.
    buckets: the numbers of the leaves of each bucket, in the order of sending.
    apart_from: the bytes from which XLA does not merge the message of a leaf.
  """
  result = tree
  arrived = None
  for bucket in buckets:
    part = bucket_of(tree, bucket)
    if arrived is not None:
      part = _after(arrived, part, apart_from)
    arrived = reduce(part)
    result = leaves.merge(arrived, result)
  return result


def during_backward_pass(
  send: Callable[[PyTree], PyTree], tree: PyTree
) -> PyTree:
  """Sends a tree; between GPUs in buckets, the last leaves first, as their gradients come."""
  arrays = jax.tree.leaves(tree)
  is_plain = all(x.size and jnp.issubdtype(x.dtype, jnp.number) for x in arrays)
  if not (can_overlap() and is_plain):
    return send(tree)

  buckets = _last_first(tree)
  if len(buckets) < 2:
    return send(tree)
  results = in_buckets(send, arrays, buckets, _APART_BYTES)
  return jax.tree.unflatten(jax.tree.structure(tree), results)


def in_one_buffer(is_on: bool = True) -> contextlib.AbstractContextManager[Any]:
  """Lets GPUs send a tree as one message, where buckets could not overlap the backward pass."""
  return _one_buffer(is_on)


def is_one_buffer() -> bool:
  """Whether GPUs send inside `in_one_buffer`."""
  return _one_buffer.value and _is_sent_by_gpus()


def can_overlap() -> bool:
  """Whether GPUs send outside of `in_one_buffer`, and so during the backward pass."""
  return not _one_buffer.value and _is_sent_by_gpus()


def _is_sent_by_gpus() -> bool:
  return (
    devices.platform() == 'gpu'
    and bool(jax.sharding.get_abstract_mesh().manual_axes)
    and cut_axis.value is None  # Sites may have other devices than each other.
  )


def _last_first(tree: PyTree) -> list[list[int]]:
  """Returns the numbers of the leaves in buckets of about equal bytes."""
  named = jax.tree.leaves_with_path(tree)
  total = sum(x.nbytes for _, x in named)
  count = min(max(total // _LEAST_BYTES, 1), _MOST_BUCKETS)
  buckets: list[list[int]] = [[] for _ in range(count)]
  owner = None
  bucket = taken = 0
  for i, (path, x) in reversed(list(enumerate(named))):
    # The parts of a payload, such as codes and scales, stay together.
    is_part = bool(path) and isinstance(path[-1], jax.tree_util.DictKey)
    if not is_part or path[:-1] != owner:
      bucket = min(int(count * taken / total + 0.1), count - 1)
    owner = path[:-1] if is_part else None
    # A number beside the payloads may depend on all of them.
    buckets[bucket if is_part or x.ndim else -1].append(i)
    taken += x.nbytes
  return [x for x in buckets if x]


def _after(earlier: PyTree, tree: PyTree, apart_from: float) -> PyTree:
  """Returns the same tree, as a value that depends on every leaf of an earlier one."""
  # The barrier keeps the dependency out of the fusions that compute the leaves.
  earlier, tree = jax.lax.optimization_barrier((earlier, tree))

  # XLA removes barriers before it last merges collectives.
  merged = jax.tree.map(lambda x: x if x.nbytes < apart_from else None, tree)
  return leaves.merge(devices.after(earlier, merged), tree)

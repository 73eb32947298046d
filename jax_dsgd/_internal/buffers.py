"""Lets XLA for GPUs write a new array over the old one. Nothing here changes a value.

XLA reuses a buffer only in a kernel without a reduction, and only if nothing reads the old array
later. Left alone, it fuses the stages of a method so that neither holds, and a new state waits
beside the old one. `tests/gpu/memory_test.py` bounds the peak.
"""

from __future__ import annotations

from typing import Any

import jax

from jax_dsgd._internal import devices, tags
from jax_dsgd._internal.shards import PyTree

# The 0 of expressions on whole leaves. XLA merges a positive one with the array in which a scan
# collects the leaf's gradient, and then keeps an array of zeros until the end of the step.
ZERO = -0.0
# Shorter leaves take little memory, and gain from sharing kernels.
_LARGE = 1 << 16


def stored(tree: PyTree) -> PyTree:
  """Writes each large array to memory, in a kernel that does not compute what reads it."""
  barrier = jax.lax.optimization_barrier
  return jax.tree.map(lambda x: barrier(x) if _is_large(x) else x, tree)


def first(
  readings: PyTree, tree: PyTree, is_stored: bool = True
) -> tuple[PyTree, PyTree]:
  """Computes each leaf's reading, such as a sum, before anything that uses that leaf of a tree.

  The caller must go on with both results, or XLA computes the readings again later. A tree
  that is not in memory anyway stays out of the barrier, at the price of a small kernel per leaf.
  """
  arrays, structure = jax.tree.flatten(tree)
  found = structure.flatten_up_to(readings)
  for i, x in enumerate(arrays):
    if found[i] is None or not _is_large(x):
      continue
    if is_stored:
      found[i], arrays[i] = jax.lax.optimization_barrier((found[i], x))
    else:
      found[i] = jax.lax.optimization_barrier(found[i])
      arrays[i] = _only_in_order(found[i], x)
  return structure.unflatten(found), structure.unflatten(arrays)


def after(earlier: PyTree, tree: PyTree) -> PyTree:
  """Computes a tree after the large arrays of an earlier one."""
  large = list(filter(_is_large, jax.tree.leaves(earlier)))
  return _only_in_order(large, tree) if large else tree


@jax.jit
def _only_in_order(earlier: PyTree, tree: PyTree) -> PyTree:
  """By this name, `collectives.own_parts` knows that the result depends only on the tree."""
  return devices.after(earlier, tree)


def once(tree: PyTree) -> jax.Array | bool:
  """Returns the True with which `run_if` changes a tree in place, if another loop carries it.

  XLA lends a loop's buffers only to a nested loop, so it must not know that this one runs once.
  """
  return jax.lax.optimization_barrier(True) if applies(tree) else True


def applies(tree: PyTree) -> bool:
  """Whether a tree has a large array on a GPU."""
  return any(map(_is_large, jax.tree.leaves(tree)))


def _is_large(x: Any) -> bool:
  # The search for what differs between workers would take a barrier for a dependence.
  is_real = devices.platform() == 'gpu' and not tags.is_shape_only_trace.value
  return is_real and isinstance(x, jax.Array) and x.size >= _LARGE

"""Synchronization with state in host memory; see `offload` of `Workers.init`.

The type of an array records its memory, so the state says what is offloaded.
"""

from __future__ import annotations

from collections.abc import Callable

import jax
import jax.numpy as jnp

from jax_dsgd import collectives
from jax_dsgd._internal.leaves import PyTree


def is_offloaded(tree: PyTree) -> bool:
  """Whether any leaf is in host memory."""
  return any(
    jax.typeof(x).memory_space == jax.memory.Space.Host
    for x in jax.tree.leaves(tree)
    if isinstance(x, jax.Array)
  )


def run_on_device(
  is_due: jax.Array, step: Callable[..., PyTree], carry: tuple[PyTree, ...]
) -> PyTree:
  """Like `run_if`, but loads offloaded leaves for the step, and stores those it changes.

  The compiler must not know `is_due`. Outside of a branch, it would start the loads
  before the local steps, despite an optimization barrier.
  """

  # Leaves travel as the rows [1, ...] that they are stored as. On TPU,
  # dropping that axis can change the layout, which XLA cannot do on the host.
  def load(row):
    return jax.device_put(row, jax.memory.Space.Device).squeeze(0)

  def store(row, old, new):
    if new is old:
      return row
    new = collectives.vary_like(new, old)
    if not is_offloaded(row):
      return new
    return jax.device_put(jnp.expand_dims(new, 0), jax.memory.Space.Host)

  def on_device(rows):
    loaded = _map_offloaded(load, rows)
    return jax.tree.map(store, rows, loaded, step(*loaded))

  rows = _map_offloaded(lambda x: jnp.expand_dims(x, 0), carry)
  rows = collectives.vary_like_any(rows, is_due)
  # After the loop of `run_if`, XLA would copy some leaves to the device in every step.
  rows = jax.lax.cond(is_due, on_device, lambda rows: rows, rows)
  return _map_offloaded(lambda x: x.squeeze(0), rows)


def _map_offloaded(
  function: Callable[[jax.Array], jax.Array], tree: PyTree
) -> PyTree:
  return jax.tree.map(lambda x: function(x) if is_offloaded(x) else x, tree)

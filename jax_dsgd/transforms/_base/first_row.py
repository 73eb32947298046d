"""Repairs a state whose first row a program has saved alone, and then copied to all workers.

Some fields satisfy an equation over all workers. Worker 0 cannot know that its row was copied.
The others can, by a flag in its counter of bytes, and they hold its values. So they choose their
own such that the equation holds again, without a message.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jax_dsgd import collectives, exchange, memories
from jax_dsgd._internal import checks, leaves
from jax_dsgd._internal.leaves import PyTree

Transform = optax.GradientTransformationExtraArgs
_FLAG = np.array([0, 0, leaves.FIRST_ROW, 0], np.uint32)


def repaired(
  tx: Transform, axis_name: str | None, repair: Callable[[Any, jax.Array], Any]
) -> Transform:
  """Returns a transform that first calls `repair(state, is_copy)`. Without an axis, it is `tx`."""

  def update(updates, state, params=None, **extra):
    if axis_name is None or not _has_peers(axis_name):
      return tx.update(updates, state, params, **extra)
    # A repaired state varies, which would hide gradients that were summed already.
    collectives.require_varying(
      updates if params is None else params, axis_name
    )
    is_first = collectives.worker_index(axis_name) == 0
    has_flag = jnp.array([(x & _FLAG).any() for x in leaves.meters(state)])
    state = repair(state, has_flag.any() & ~is_first)
    updates, state = tx.update(updates, state, params, **extra)

    def mark(path, x):
      if not leaves.is_meter(path, x):
        return x
      return jnp.where(is_first, x | _FLAG, x & ~_FLAG)

    return updates, jax.tree.map_with_path(mark, state)

  vars(update)['axis_name'] = axis_name  # As `tags.tag_axes` does
  return Transform(tx.init, update)


def _has_peers(axis_name: str) -> bool:
  try:
    return collectives.worker_count(axis_name) > 1
  except checks.UnboundAxisError:  # The transform checks its arguments first.
    return False


def with_references(
  tx: Transform,
  memory: memories.Memory,
  axis_name: str,
  reduction: np.ndarray | None = None,
) -> Transform:
  """Returns an exchange that repairs its memory, if that has references."""
  if memory.kind != 'reference':
    return tx
  return repaired(
    tx,
    axis_name,
    functools.partial(
      consistent_references, axis_name=axis_name, reduction=reduction
    ),
  )


def summing_to_zero(tree: PyTree, is_copy: jax.Array, axis_name: str) -> PyTree:
  """Gives each copy an equal share of the negative of worker 0's values."""
  others = collectives.worker_count(axis_name) - 1
  return jax.tree.map(lambda x: jnp.where(is_copy, -x / others, x), tree)


def consistent_references(
  state: exchange.ExchangeState,
  is_copy: jax.Array,
  axis_name: str,
  reduction: np.ndarray | None = None,
) -> exchange.ExchangeState:
  """Restores r = R h in a reference memory, for the mean or a matrix R whose rows sum to s = 0.

  All copies add d = (r - s h) / (s - R[0, 0]) to h. Worker i then has r = s h + (s - R[i, 0]) d.
  """
  if not isinstance(state.memory, memories.ReferenceState):
    return state  # A user's own memory
  h, r = state.memory
  if reduction is None:
    others = 1 - 1 / collectives.worker_count(axis_name)
    moved = jax.tree.map(lambda h, r: h + (r - h) / others, h, r)
  elif len(reduction) != collectives.worker_count(axis_name):
    return state  # The exchange refuses this topology.
  else:
    own = float(reduction[0, 0])
    share = collectives.worker_entry(reduction[:, 0] / own, axis_name)
    moved = jax.tree.map(lambda h, r: h - r / own, h, r)
    r = leaves.select(is_copy, optax.tree.scale(share, r), r)
  h = leaves.select(is_copy, moved, h)
  return state._replace(memory=state.memory._make((h, r)))

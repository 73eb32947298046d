"""Chains the migrations of checkpoints and states of earlier formats."""

from __future__ import annotations

import jax
import numpy as np

from jax_dsgd._internal import leaves, matrices
from jax_dsgd._internal.formats import (
  stored_matrices,
  stored_nodes,
  stored_shards,
  stored_states,
  stored_tiles,
)
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.checkpoint import _named


def applies(
  saved: dict[str, str], expected: dict[str, str], version: int | None
) -> bool:
  """Whether a migration may explain why the leaves differ; unmarked formats have no version."""
  if version is not None:
    return version == 3 and stored_matrices.moves_only_moments(saved, expected)
  joined = saved | stored_shards.changed(saved, expected)
  return stored_states.is_format_1(saved) or stored_matrices.applies(
    joined, expected
  )


def upgrade(
  arrays: dict[str, np.ndarray], like: PyTree, expected: dict[str, str]
) -> dict[str, np.ndarray]:
  """Returns today's leaves by name; `expected` describes those of `like` on the host."""
  if stored_states.is_format_1(_named.descriptions(arrays)):
    arrays = stored_states.upgrade(arrays, like)
  arrays = stored_tiles.upgrade(arrays, expected, matrices.layout)
  changes = stored_shards.changed(_named.descriptions(arrays), expected)
  return stored_matrices.upgrade(
    stored_shards.upgrade(arrays, changes), expected
  )


def upgrade_state(stored: PyTree, *, like: PyTree) -> PyTree:
  """Returns a state that your own code has stored, in today's structure.

  Fields that its release lacked start at zero, and an anchor that repeats the parameters is
  dropped. The call is harmless for a current state. `Checkpoints.restore` upgrades by itself.

  Args:
    stored: what was stored, read without a template: an unpickled tree, the dicts of
      `flax.serialization.msgpack_restore` or Orbax, or a list of all leaves in their order.
    like: the same tree with a new state, as from `tx.init(params)`, or its shapes.

  Raises:
    ValueError: another leaf is missing, unexpected, or of another shape.
  """
  if isinstance(stored, list):
    tree, places = stored_nodes.tree_of_leaves(like, stored)
    if len(stored) == len(places):
      stored = jax.tree.structure(tree).unflatten(jax.tree.leaves(stored))
  arrays = _named.by_name(stored)
  target, places = stored_nodes.nearest_tree(like, arrays)
  found = {name: x.shape for name, x in arrays.items()}
  right = {name: x.shape for name, x in _named.by_name(target).items()}
  for name, _ in sorted(found.items() ^ right.items()):
    raise ValueError(
      f'upgrade_state: leaf {name!r} must be {right.get(name, "absent")}, as in like, '
      f'got {found.get(name, "absent")}'
    )
  return in_todays_tree(_named.into(target, arrays), target, places, like)


def in_todays_tree(
  state: PyTree, stored_tree: PyTree, places: stored_nodes.Places, like: PyTree
) -> PyTree:
  """Returns the leaves of a state in their places in `like`, and zeros in the others."""

  def zeros(x):
    is_placed = isinstance(x, np.ndarray) or _named.placement(x)
    x = x if is_placed else leaves.shape_of(x)
    return _named.placed(np.zeros(x.shape, x.dtype), x)

  new, tree = jax.tree.flatten(like)
  stored = {}
  for i, x, old in zip(
    places, *map(jax.tree.leaves, (state, stored_tree)), strict=True
  ):
    if i is not None:
      # `stored_trees` has replaced the leaves whose dtype was another.
      stored[i] = x if old is new[i] else x.astype(new[i].dtype)
  return tree.unflatten(
    stored[i] if i in stored else zeros(x) for i, x in enumerate(new)
  )

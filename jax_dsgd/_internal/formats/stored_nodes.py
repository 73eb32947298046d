"""The nodes that format 5 has added to the states of the methods. They start at zero."""

from __future__ import annotations

from typing import Any

import jax

from jax_dsgd._internal.formats.stored_states import fields

# Each node by its fields, which a state keeps when it becomes a dict
ADDED = (
  {'square', 'share'},  # `shared_norm.NormState`
  {'opposite_signs'},  # `round_gain.RoundGainState`
)

# A list of leaves has no fields, so `flatten` notes which are added, by the list's shapes.
_MASKS: dict[tuple[Any, ...], list[bool]] = {}


def flatten(tree: Any) -> list[Any]:
  """Returns the leaves as a list in which `are_added` still finds the added ones."""
  arrays = jax.tree.leaves(tree)
  _MASKS[_shapes(arrays)] = are_added(tree)
  return arrays


def are_added(tree: Any) -> list[bool]:
  """Returns for each leaf whether formats 1 to 4 lack it."""
  nodes = jax.tree.leaves(tree, lambda x: any(_mask(x)))
  return [x for node in nodes for x in _mask(node) or [False]]


def without_added(tree: Any) -> Any:
  """Returns a tree with the leaves, and their names, of formats 1 to 4."""

  def drop(node):
    if not (mask := _mask(node)):
      return node
    return [x for i, x in enumerate(node) if not mask[i]]

  return jax.tree.map(drop, tree, is_leaf=lambda x: any(_mask(x)))


def require_current(state: Any) -> None:
  """Raises `ValueError` if the state of a method that compresses updates has no added node."""
  if not any(are_added(state)):
    raise ValueError(
      'state must be from init; upgrade one of release 0.8.0 or earlier with '
      'dsgd.checkpoint.upgrade_state(state, like=tx.init(params))'
    )


def _mask(node: Any) -> list[bool]:
  """Returns `are_added` of an added node or a flattened state; else an empty list."""
  if fields(node) in ADDED:
    return [True] * len(jax.tree.leaves(node))
  return _MASKS.get(_shapes(node), []) if type(node) in (list, tuple) else []


def _shapes(arrays: Any) -> tuple[Any, ...]:
  return tuple(hasattr(x, 'dtype') and (x.shape, x.dtype) for x in arrays)

"""The nodes that format 5 has added to the states of the methods. They start at zero."""

from __future__ import annotations

import dataclasses
import itertools
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import jax
import numpy as np

from jax_dsgd._internal.formats.stored_states import fields

# Each node by its fields, which a state keeps when it becomes a dict
ADDED = (
  {'square', 'share'},  # `shared_norm.NormState`
  {'opposite_signs'},  # `round_gain.RoundGainState`
  # `dual.ControlState`
  {'gate', 'gradient_norms', 'result_squares', 'dual_squares', 'terms'},
)
# `dual.DualState`. Earlier formats have it only with `non_iid=True`, and else only its `exchange`.
_DUAL = {'dual', 'scales', 'row_owner', 'bytes_sent', 'exchange', 'control'}

# A list of leaves has no fields, so `flatten` notes its tree, by the list's shapes.
_TREES: dict[tuple[Any, ...], Any] = {}


@dataclasses.dataclass
class _Leaf:
  """A leaf of a tree, with its place there."""

  index: int
  value: Any


def flatten(tree: Any) -> list[Any]:
  """Returns the leaves as a list in which `stored_trees` still finds the added ones."""
  arrays, structure = jax.tree.flatten(tree)
  _TREES[_shapes(arrays)] = structure
  return arrays


def stored_trees(tree: Any) -> Iterator[tuple[Any, list[int]]]:
  """Yields a tree, and each that formats 1 to 4 may have for it, with the places of its leaves."""
  arrays, structure = jax.tree.flatten(tree)
  yield tree, list(range(len(arrays)))
  numbered = structure.unflatten(itertools.starmap(_Leaf, enumerate(arrays)))
  counter = itertools.count(1)
  _earlier(numbered, counter)
  for choice in itertools.product((False, True), repeat=next(counter) - 1):
    old = _earlier(numbered, iter(choice))
    places = [x.index for x in jax.tree.leaves(old)]
    yield jax.tree.map(lambda x: x.value, old), places


def nearest_tree(tree: Any, names: Iterable[str]) -> tuple[Any, list[int]]:
  """Returns that of the `stored_trees` whose leaves have the most similar names."""

  def distance(found):
    named = jax.tree.leaves_with_path(found[0])
    return len(
      {
        jax.tree_util.keystr(x, simple=True, separator='/')
        for x, y in named
        if np.size(y)
      }
      ^ {*names}
    )

  return min(stored_trees(tree), key=distance)


def require_current(state: Any) -> None:
  """Raises `ValueError` if the state of a method that compresses updates has no added node."""
  if not any(map(_is_added, jax.tree.leaves(state, _is_added))):
    raise ValueError(
      'state must be from init; upgrade one of release 0.8.0 or earlier with '
      'dsgd.checkpoint.upgrade_state(state, like=tx.init(params))'
    )


def _earlier(tree: Any, has_duals: Iterator[Any]) -> Any:
  """Drops the added nodes, and those dual variables for which `has_duals` yields False."""

  def drop(node):
    if _is_added(node):
      return None
    if fields(node) == _DUAL:
      is_dict = isinstance(node, Mapping)
      if not next(has_duals):
        return node['exchange'] if is_dict else node.exchange
      return jax.tree.map(drop, node, is_leaf=_is_added)
    if structure := _tree_of_list(node):
      return jax.tree.leaves(_earlier(structure.unflatten(node), has_duals))
    return node

  def is_special(node):
    return _is_added(node) or fields(node) == _DUAL or _tree_of_list(node)

  return jax.tree.map(drop, tree, is_leaf=lambda x: bool(is_special(x)))


def _is_added(node: Any) -> bool:
  return fields(node) in ADDED


def _tree_of_list(node: Any) -> Any:
  """Returns the structure that `flatten` has noted for a list of `_Leaf`s; else None."""
  if type(node) not in (list, tuple) or not node:
    return None
  return _TREES.get(_shapes(getattr(x, 'value', x) for x in node))


def _shapes(arrays: Any) -> tuple[Any, ...]:
  return tuple(hasattr(x, 'dtype') and (x.shape, x.dtype) for x in arrays)

"""The trees that earlier formats have for the states of the methods.

Format 5 has added some nodes, which start at zero. Format 6 has dropped the anchor under
`wrap_optimizer`, which equals the program's parameters, and stores more arrays in `state_dtype`.
"""

from __future__ import annotations

import dataclasses
import itertools
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import jax
import numpy as np

from jax_dsgd._internal.formats.stored_states import fields

Places = list[int | None]  # of stored leaves, in the leaves of today's tree

# Each node by its fields, which a state keeps when it becomes a dict
ADDED = (
  {'square', 'share'},  # `shared_norm.NormState`
  {'opposite_signs'},  # `round_gain.RoundGainState`
  # `dual.ControlState`
  {'gate', 'gradient_norms', 'result_squares', 'dual_squares', 'terms'},
)
# `dual.DualState`. Earlier formats have it only with `non_iid=True`, and else only its `exchange`.
_DUAL = {'dual', 'scales', 'row_owner', 'bytes_sent', 'exchange', 'control'}
_SLOW = {'slow', 'usual'}  # `states.SlowMomentumState`

# A list of leaves has no fields, so `flatten` notes its tree, by the list's shapes.
_TREES: dict[tuple[Any, ...], Any] = {}


@dataclasses.dataclass
class _Leaf:
  """A leaf of a tree, with its place there."""

  index: int | None  # None if today's tree has dropped it
  value: Any


def flatten(tree: Any) -> list[Any]:
  """Returns the leaves as a list in which `stored_trees` still finds the added ones."""
  arrays, structure = jax.tree.flatten(tree)
  _TREES[_shapes(arrays)] = structure
  return arrays


def stored_trees(tree: Any) -> Iterator[tuple[Any, Places]]:
  """Yields each tree that formats 5 to 1 may have for today's, and then that one."""
  arrays, structure = jax.tree.flatten(tree)
  numbered = structure.unflatten(itertools.starmap(_Leaf, enumerate(arrays)))
  counter = itertools.count(1)
  _earlier(numbered, counter)
  choices = itertools.product((False, True), repeat=next(counter) - 1)
  for has_duals in (None, *map(iter, choices)):
    old = _earlier(numbered, has_duals)
    places = [x.index for x in jax.tree.leaves(old)]
    yield jax.tree.map(lambda x: x.value, old), places
  yield tree, list(range(len(arrays)))


def tree_of_leaves(tree: Any, arrays: list[Any]) -> tuple[Any, Places]:
  """Returns that of the `stored_trees` whose leaves are most like these, in their order."""

  def distance(found):
    shapes = _shapes(jax.tree.leaves(found[0]))
    pairs = itertools.zip_longest(shapes, _shapes(arrays))
    return len(shapes) != len(arrays), sum(x != y for x, y in pairs)

  return min(stored_trees(tree), key=distance)


def nearest_tree(tree: Any, names: Iterable[str]) -> tuple[Any, Places]:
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


def _earlier(tree: Any, has_duals: Iterator[Any] | None) -> Any:
  """Returns the tree of format 5, or with `has_duals` that of formats 1 to 4.

  These lack the added nodes, and those dual variables for which `has_duals` yields False.
  """

  def convert(node):
    if _is_added(node):
      return node if has_duals is None else None
    if fields(node) == _DUAL:
      if has_duals and not next(has_duals):
        return _field(node, 'exchange')
      node = _with_field(node, 'dual', _widened(_field(node, 'dual')))
      return jax.tree.map(convert, node, is_leaf=_is_added)
    if fields(node) == _SLOW:
      return _widened(node)
    if _is_wrapped(node):
      method = _with_anchor(_field(node, 'method'), _field(node, 'offsets'))
      return _with_field(node, 'method', _earlier(method, has_duals))
    if structure := _tree_of_list(node):
      return jax.tree.leaves(_earlier(structure.unflatten(node), has_duals))
    return node

  def is_special(node):
    is_known = fields(node) in (*ADDED, _DUAL, _SLOW) or _is_wrapped(node)
    return is_known or bool(_tree_of_list(node))

  return jax.tree.map(convert, tree, is_leaf=is_special)


def _with_anchor(method: Any, offsets: Any) -> Any:
  """Gives rounds without an anchor one like the offsets, which has no place in today's tree."""

  def lacks_anchor(node):
    has_rounds = {'step', 'round', 'outer'} <= fields(node)
    return has_rounds and _field(node, 'anchor') is None

  anchor = jax.tree.map(lambda x: _Leaf(None, x.value), offsets)

  def add(node):
    return _with_field(node, 'anchor', anchor) if lacks_anchor(node) else node

  return jax.tree.map(add, method, is_leaf=lacks_anchor)


def _widened(tree: Any) -> Any:
  """Returns the leaves in float32 where they are in bfloat16."""

  def widen(leaf):
    x = leaf.value
    if getattr(x, 'dtype', None) != 'bfloat16':
      return leaf
    is_shape = isinstance(x, jax.ShapeDtypeStruct)
    return _Leaf(
      leaf.index, x.update(dtype='f4') if is_shape else x.astype('f4')
    )

  return jax.tree.map(widen, tree)


def _field(node: Any, name: str) -> Any:
  return (
    node.get(name) if isinstance(node, Mapping) else getattr(node, name, None)
  )


def _with_field(node: Any, name: str, value: Any) -> Any:
  if isinstance(node, Mapping):
    return type(node)({**node, name: value})  # pyright: ignore[reportCallIssue]
  return node._replace(**{name: value})


def _is_wrapped(node: Any) -> bool:
  return {'steps', 'method', 'offsets'} <= fields(node)


def _is_added(node: Any) -> bool:
  return fields(node) in ADDED


def _tree_of_list(node: Any) -> Any:
  """Returns the structure that `flatten` has noted for a list of `_Leaf`s; else None."""
  if type(node) not in (list, tuple) or not node:
    return None
  return _TREES.get(_shapes(getattr(x, 'value', x) for x in node))


def _shapes(arrays: Any) -> tuple[Any, ...]:
  return tuple(hasattr(x, 'dtype') and (x.shape, x.dtype) for x in arrays)

"""Which leaves get Muon, and into which matrices a fused kernel is split."""

from __future__ import annotations

import fnmatch
import math
from collections.abc import Sequence
from typing import Any

from jax_dsgd._internal import leaves, matrices
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd._internal.matrices import Axes

Rules = (
  str
  | Sequence[
    str | tuple[str, tuple[Axes, Axes]] | tuple[str, tuple[Axes, Axes], Axes]
  ]
)
# The pattern of each rule with axes, and the proportions of its parts
Splits = Sequence[tuple[str, tuple[int, ...]]]


def describe_muon(params: PyTree, hidden: Rules | None = None) -> str:
  """Lists the optimizer that `muon_adamw` gives each leaf, and Muon's matrices.

  Args:
    params: the parameters, or their shapes.
    hidden: as for `muon_adamw`.

  Returns:
    One line per leaf.

  >>> params = {'embedding': jnp.ones((9, 4)), 'blocks': {'qkv': jnp.ones((2, 4, 12))}}
  >>> print(describe_muon(params, [('*/qkv', (-2, -1), 3)]))
  blocks/qkv  (2, 4, 12)  Muon on 2 x (4, 4), (4, 4), (4, 4)
  embedding   (9, 4)      AdamW
  """
  where = 'describe_muon: hidden'
  rules, splits = without_splits(hidden, where)
  floats = leaves.communicated(params)
  views = matrices.layout(floats, rules or (), where)
  chosen = matrices.hidden(views, rules)

  def optimizer(name, view):
    if not gets_muon(chosen.get(name)):
      return 'AdamW, as its axes are ambiguous' if view.is_guess else 'AdamW'
    *stack, rows, _ = view.folded
    shapes = ', '.join(str((rows, x)) for x in widths(name, view, splits))
    return f'Muon on {math.prod(stack)} x {shapes}'

  longest_name = max(map(len, views), default=0)
  longest_shape = max((len(str(x.shape)) for x in views.values()), default=0)
  return '\n'.join(
    f'{name:{longest_name}}  {view.shape!s:{longest_shape}}  {optimizer(name, view)}'
    for name, view in views.items()
  )


def gets_muon(view: matrices.View | None) -> bool:
  """Whether a leaf with this view among the hidden matrices is orthonormalized."""
  return view is not None and not view.is_guess


def without_splits(hidden: Any, where: str) -> tuple[Any, Splits]:
  """Returns the rules as `matrices` takes them, and how they split their leaves."""
  if not isinstance(hidden, list | tuple):
    return hidden, ()
  rules = []
  splits = []
  for rule in hidden:
    parts: Any = 1
    if isinstance(rule, list | tuple) and len(rule) == 3:
      *rule, parts = rule
    counts = parts if isinstance(parts, list | tuple) else [parts]
    if not (counts and all(map(_is_count, counts))):
      raise ValueError(
        f'{where} must split a kernel by a number of parts or by their proportions, such as 3 '
        f'or (4, 1, 1), got {parts!r}'
      )
    rules.append(rule)
    ((pattern, axes),) = matrices.check([rule], where)
    if axes:
      splits.append(
        (pattern, tuple(counts) if counts is parts else (1,) * counts[0])
      )
  return rules, splits


def widths(name: str, view: matrices.View, splits: Splits) -> list[int]:
  """Returns the columns of each matrix into which the first matching rule splits a leaf."""
  columns = view.folded[-1]
  matches = (x for pattern, x in splits if fnmatch.fnmatchcase(name, pattern))
  parts = next(matches, (1,))
  if any(columns * x % sum(parts) for x in parts):
    raise ValueError(
      f'hidden must split the {columns} outputs of leaf {name!r} evenly, got the proportions '
      f'{parts}'
    )
  return [columns * x // sum(parts) for x in parts]


def _is_count(x: Any) -> bool:
  return type(x) is int and x > 0

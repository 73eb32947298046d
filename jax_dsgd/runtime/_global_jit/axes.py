"""What an operation does along the axis of examples, from its shapes in both traces."""

from __future__ import annotations

import math
from fractions import Fraction
from typing import Any

from jax_dsgd._internal import jaxprs

IRREGULAR = -1
CUTS = ('slice', 'split', 'dynamic_slice', 'unstack')

_PICKS = (*CUTS, 'gather', 'argmax', 'argmin')
_REDUCTIONS = {
  **dict.fromkeys(
    ('reduce_sum', 'psum', 'scatter-add', *jaxprs.PRODUCTS), 'sum'
  ),
  **dict.fromkeys(('reduce_max', 'reduce_or', 'pmax'), 'max'),
  **dict.fromkeys(('reduce_min', 'reduce_and', 'pmin'), 'min'),
}


def axis_of(atom: Any, twin: Any, count: int) -> int | None:
  """Returns the axis that is `count` times as long in the twin; None if the shapes are equal.

  Any other difference is `IRREGULAR`.
  """
  own, whole = (getattr(x.aval, 'shape', ()) for x in (atom, twin))
  if len(own) != len(whole):  # An axis of length 1 was left out.
    ratio = twin.aval.size / max(atom.aval.size, 1)
    return {1: None, count: 0}.get(ratio, IRREGULAR)
  axes = [i for i, n in enumerate(own) if n != whole[i]]
  if len(axes) == 1 and whole[axes[0]] == count * own[axes[0]]:
    return axes[0]
  return IRREGULAR if axes else None


def reduction_of(eqn: Any, is_backward: bool) -> str | None:
  """Returns how an operation reduces an axis that its result lacks; None if it picks from it."""
  name = eqn.primitive.name
  is_sum = is_backward and name not in _PICKS
  return _REDUCTIONS.get(name, 'sum' if is_sum else None)


def is_relative_slice(eqn: Any, twin: Any) -> bool:
  """Whether a slice has an inner bound that follows the size of the batch, as in `x[:-1]`."""

  def inner_bounds(eqn):
    ends = zip(
      eqn.params['limit_indices'], eqn.invars[0].aval.shape, strict=True
    )
    return eqn.params['start_indices'], [x for x, size in ends if x < size]

  if eqn.primitive.name != 'slice':
    return False
  (start, ends), (other_start, other_ends) = map(inner_bounds, (eqn, twin))
  return start != other_start or (
    len(ends) == len(other_ends) and ends != other_ends
  )


def indexed(eqn: Any) -> tuple[int, ...]:
  """Returns the axes of a gather's or a scatter's operand that its indices address."""
  numbers = eqn.params.get('dimension_numbers')
  gathered = getattr(numbers, 'start_index_map', ())
  return getattr(numbers, 'scatter_dims_to_operand_dims', gathered)


def leading(eqn: Any, shape: tuple[int, ...], axis: int) -> tuple[int, ...]:
  """Returns an operand's shape up to its axis of examples. A reshape may first transpose it."""
  order = eqn.primitive.name == 'reshape' and eqn.params['dimensions']
  if order and axis != IRREGULAR:
    return tuple(shape[i] for i in order[: order.index(axis) + 1])
  return shape[: axis + 1]


def blocks(eqn: Any, old: tuple[int, ...], new: tuple[int, ...]) -> Fraction:
  """Returns the factor of `Fact.blocks`, from two shapes that end with the axis of examples."""
  name = eqn.primitive.name
  if name == 'reshape':
    return Fraction(math.prod(old[:-1]), math.prod(new[:-1]))
  strides = eqn.params.get('strides') or (1,) * len(old)
  if (
    name in (*CUTS, 'concatenate', 'pad', 'tile') and strides[len(old) - 1] == 1
  ):
    return Fraction(new[-1], old[-1])
  return Fraction(1)

"""Follows the positions of examples, which may index those examples and nothing else."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from jax_dsgd.runtime._global_jit import axes, facts
from jax_dsgd.runtime._global_jit.facts import Fact, Span

_LAYOUTS = {
  *'broadcast_in_dim concatenate convert_element_type copy reshape reshard'.split(),
  *'sharding_constraint squeeze stack stop_gradient tile transpose'.split(),
}


def span_of(
  eqn: Any, operands: Sequence[Fact], made_by: dict[int, Any]
) -> Span | None:
  """Returns the `Fact.span` of a result. A position that is shifted is that of another example."""
  name, spans = eqn.primitive.name, [x.span for x in operands]
  span = next(filter(None, spans), None)
  if span is None:
    return None
  if name in ('concatenate', 'stack'):
    return _joined(eqn, operands)
  if name in _LAYOUTS:
    old, new = eqn.invars[0].aval.shape, eqn.outvars[0].aval.shape
    return span if span.column is None or old[-1:] == new[-1:] else None
  # NumPy's indexing adds the length to negative indices.
  if name == 'select_n':
    if not operands[0].degrees:  # NumPy has found none.
      return spans[1]
    test: Any = made_by.get(id(eqn.invars[0]))
    is_negative = (
      test
      and test.primitive.name == 'lt'
      and getattr(test.invars[1], 'val', 1) == 0
    )
    return spans[1] if is_negative and test.invars[0] is eqn.invars[1] else None
  if name not in ('mul', 'add') or all(spans):
    return None
  # A flat index multiplies the position by the length of a row, and adds a column.
  other = spans.index(None)
  value = getattr(eqn.invars[other], 'val', None)
  if name == 'add':
    # Some libraries add the start of an `arange` even if it is 0.
    is_column = operands[other].bits & facts.BATCH and not operands[other].cause
    return span if value == 0 or is_column else None
  length = span.length * int(value or 0)
  return span._replace(length=length) if length > 0 else None


def _joined(eqn: Any, operands: Sequence[Fact]) -> Span | None:
  """Returns the span of a concatenation. NumPy's indexing joins one column per indexed axis."""
  axis = eqn.params.get('dimension', eqn.params.get('axis'))
  spans, shape = [x.span for x in operands], eqn.outvars[0].aval.shape
  if len({*spans}) == 1:
    return spans[0]
  column, *others = (i for i, x in enumerate(operands) if x.span or x.cause)
  is_column = axis == len(shape) - 1 and shape[axis] == len(operands)
  span = spans[column]
  if span and is_column and not others:
    return span._replace(column=column)
  return None


def are_own(eqn: Any, indices: Fact, axis: Any) -> bool:
  """Whether the indices of a gather or a scatter hold positions for just this axis of examples."""
  indexed, span = axes.indexed(eqn), indices.span
  if span is None or span.length != eqn.invars[0].aval.shape[axis]:
    return False
  return len(indexed) == 1 or span.column == indexed.index(axis)


def unstacked(eqn: Any, made_by: dict[int, Any]) -> Sequence[Any]:
  """Returns the arrays that an equation takes back from a `stack`, as after `jnp.indices`."""
  name, params = eqn.primitive.name, eqn.params
  source = made_by.get(id(eqn.invars[0])) if name in axes.CUTS else None
  if (
    source is None or source.primitive.name != 'stack' or source.params['axis']
  ):
    return ()
  if name == 'slice' and eqn.outvars[0].aval.shape == (
    1,
    *source.invars[0].aval.shape,
  ):
    return [source.invars[params['start_indices'][0]]]
  return source.invars if name == 'unstack' and not params['axis'] else ()

"""Finds the norms of gradients in a step, which the workers estimate for their mean gradient."""

from __future__ import annotations

from typing import Any

from jax_dsgd._internal import jaxprs
from jax_dsgd.runtime._global_jit import facts
from jax_dsgd.runtime._global_jit.facts import Fact

# These keep the squares of all entries, or their sum.
_MOVES = {
  *'abs conj convert_element_type copy real reshape reshard sharding_constraint'.split(),
  *'squeeze stop_gradient'.split(),
}
_SUMS = {*_MOVES, *'add broadcast_in_dim concatenate reduce_sum stack'.split()}


def gradients_of(eqn: Any, made_by: dict[int, Any]) -> list[Any]:
  """Returns the equations whose first operands have an equation as their norm, up to a factor."""
  if _exponent(eqn) not in (0.5, -0.5) or eqn.outvars[0].aval.size != 1:
    return []
  found, factors, terms = [], set(), [(eqn.invars[0], 1.0)]
  while terms:
    atom, factor = terms.pop()
    if not jaxprs.variables([atom]):
      continue
    if (source := made_by.get(id(atom))) is None:
      return []
    name = source.primitive.name
    origins = [_origin(x, made_by) for x in source.invars]
    numbers = [float(x.val) for x in origins if _is_number(x)]
    if name in _SUMS:
      terms += [(x, factor) for x in source.invars]
    elif _exponent(source) == 2 or (
      name in ('mul', 'dot_general') and origins[0] is origins[1]
    ):
      found.append(_first_move(source, made_by))
      factors.add(factor)
    elif name == 'mul' and numbers or name == 'div' and _is_number(origins[1]):
      factor *= numbers[0] ** (1 if name == 'mul' else -1)
      terms += [(x, factor) for x in origins]
    else:
      return []
  return found[::-1] if len(factors) == 1 else []


def _is_number(atom: Any) -> bool:
  return not atom.aval.shape and bool(getattr(atom, 'val', 0))


def of_estimate(gradients: list[Fact]) -> Fact | None:
  """Returns the fact of the estimated square; None unless these are the workers' gradients."""
  joined = facts.join(gradients)
  is_wrong = (
    joined.bits & facts.EXAMPLES or joined.cause.reason == facts.Reason.GRADIENT
  )
  if is_wrong or not joined.bits & facts.GRADIENT:
    return None
  sources = joined.bits & (
    facts.BATCH | facts.PARAMS | facts.OTHER | facts.DRAWN
  )
  return Fact(
    sources | facts.GLOBAL,
    cause=joined.cause,
    error=joined.cause,
    doubt=joined.doubt,
  )


def _exponent(eqn: Any) -> Any:
  if eqn.primitive.name == 'pow':
    return getattr(eqn.invars[1], 'val', None)
  known = {
    'sqrt': 0.5,
    'rsqrt': -0.5,
    'square': 2,
    'integer_pow': eqn.params.get('y'),
  }
  return known.get(eqn.primitive.name)


def _first_move(eqn: Any, made_by: dict[int, Any]) -> Any:
  """Returns the equation that takes the origin of an equation's first operand."""
  source = made_by.get(id(eqn.invars[0]))
  is_move = source is not None and source.primitive.name in _MOVES
  return _first_move(source, made_by) if is_move else eqn


def _origin(atom: Any, made_by: dict[int, Any]) -> Any:
  source = made_by.get(id(atom))
  if source is None or source.primitive.name not in _MOVES:
    return atom
  return _first_move(source, made_by).invars[0]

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
  """Returns the variables whose norm an equation is, as the root of their summed squares."""
  if _exponent(eqn) not in (0.5, -0.5) or eqn.outvars[0].aval.size != 1:
    return []
  found, terms = [], [eqn.invars[0]]
  while terms:
    if not jaxprs.variables([atom := terms.pop()]):
      continue
    if (source := made_by.get(id(atom))) is None:
      return []
    name = source.primitive.name
    origins = [_origin(x, made_by) for x in source.invars]
    if name in _SUMS:
      terms += source.invars
    elif _exponent(source) == 2 or (
      name in ('mul', 'dot_general') and origins[0] is origins[1]
    ):
      found.append(origins[0])
    else:
      return []
  return jaxprs.variables(found[::-1])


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


def _origin(atom: Any, made_by: dict[int, Any]) -> Any:
  source = made_by.get(id(atom))
  if source is None or source.primitive.name not in _MOVES:
    return atom
  return _origin(source.invars[0], made_by)

"""Computes an array again in a later stage of a cut, where that saves keeping it meanwhile.

Each equation runs as early as it can. So a site would keep its weight decay and its quantization
error during an exchange, although both follow from arrays that it keeps anyway.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Any

from jax_dsgd._internal import jaxprs, leaves

Stages = list[tuple[list[Any], str]]  # the equations and the kind of each

_DEPTH = 6  # the longest chain of equations that is repeated
# An array that is so many times smaller may be kept in the place of another, as a payload is.
_SMALLER = 4
# These take one pass over memory, and sum nothing.
_CHEAP = frozenset(
  'abs add and bitcast_convert_type broadcast_in_dim convert_element_type div dynamic_slice gt '
  'iota jit mul neg optimization_barrier reshape select_n shift_left shift_right_arithmetic sub '
  'xla_metadata_value'.split()
)


def with_repeats(stages: Stages, results: Sequence[Any]) -> Stages:
  """Returns the stages, some of which begin by repeating equations of earlier ones."""
  made_by = {
    v: x
    for eqns, kind in stages
    if kind == 'compute'
    for x in eqns
    for v in x.outvars
  }
  order = {x: i for i, x in enumerate(x for eqns, _ in stages for x in eqns)}
  kept, new = set(jaxprs.variables(results)), []
  for eqns, kind in reversed(stages):
    made = {v for x in eqns for v in x.outvars}
    read = dict.fromkeys(v for x in eqns for v in jaxprs.variables(x.invars))
    kept, repeats = (kept | read.keys()) - made, set()
    for v in read if kind == 'compute' else ():
      if v in kept and leaves.is_bulk(v.aval):
        chain = _chain(v, v, kept, made_by, _DEPTH) or []
        inputs = {u for x in chain for u in jaxprs.variables(x.invars)}
        made.update(x.outvars[0] for x in chain)
        kept |= inputs - made
        kept.difference_update(x.outvars[0] for x in chain)
        repeats.update(chain)
    new.insert(0, (sorted({*eqns, *repeats}, key=order.__getitem__), kind))
  return new


def _chain(
  v: Any, goal: Any, kept: Collection[Any], made_by: dict[Any, Any], depth: int
) -> list[Any] | None:
  """Returns cheap equations that compute v from kept or small arrays; None if there are none."""
  if v is not goal and (v in kept or _SMALLER * _bytes(v) <= _bytes(goal)):
    return []
  eqn = made_by.get(v)
  if eqn is None or not depth or len(eqn.outvars) > 1:
    return None
  if (
    not {x.primitive.name for x in (eqn, *jaxprs.inner_equations(eqn))}
    <= _CHEAP
  ):
    return None
  chain = [eqn]
  for u in jaxprs.variables(eqn.invars):
    if (earlier := _chain(u, goal, kept, made_by, depth - 1)) is None:
      return None
    chain += earlier
  return chain


def _bytes(v: Any) -> int:
  return v.aval.size * v.aval.dtype.itemsize

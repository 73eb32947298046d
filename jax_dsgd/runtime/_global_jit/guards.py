"""Finds the scalars on which workers must agree, so that all take the same step or skip it.

A test for finiteness holds for the mean gradient if it holds on every worker. Other scalars that
steer the update have their global value, or else their mean over the workers.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jax_dsgd._internal import jaxprs, leaves
from jax_dsgd.runtime._global_jit import facts, optimizer
from jax_dsgd.runtime._global_jit.facts import Cause, Fact, Reason
from jax_dsgd.runtime._global_jit.rules import Context, Rule

_SOURCES = facts.BATCH | facts.ROWS | facts.UPDATES
_DIFFERS = facts.LOST | facts.UNEQUAL
_STATE = facts.PARAMS | facts.ROWS | facts.NEW_STATE
_MOVES = {
  *'broadcast_in_dim concatenate convert_element_type copy reshape squeeze stack'.split()
}
# The operations that commute with each reduction of a flag over the workers
_KEEPS = {
  'min': {*_MOVES, 'and', 'reduce_and'},
  'max': {*_MOVES, 'or', 'reduce_or'},
}


class Decision(NamedTuple):
  """A global scalar that steers an update."""

  argument: str  # its name among the extra arguments of `update`; else ''
  line: str
  fact: Fact
  twin: Any  # its variable on the global batch


class Guards:
  """Takes the equations of one program in their order.

  Attributes:
    decisions: those so far, by variable.
  """

  def __init__(self, jaxpr: Any, context: Context):
    self.decisions: dict[Any, Decision] = {}
    self._context, self._has_updated = context, False
    is_alone = context.is_alone or context.count == 1
    self._reductions = {} if is_alone else _reductions(jaxpr)

  def agree(self, eqn: Any, results: list[Fact], rule: Rule) -> list[Fact]:
    """Gives global values to those results of an equation on which workers must agree."""
    for i, fact in enumerate(results):
      how = self._reductions.get(eqn.outvars[i])
      if not how or fact.bits & facts.EXAMPLES:
        continue
      if how == 'mean':
        if fact.bits & _DIFFERS:
          rule.agreed[i] = 'sum' if fact.degree == 1 else 'mean'
          fact = fact.changed(facts.GLOBAL | facts.AVERAGED, _DIFFERS)
          results[i] = fact._replace(error=fact.cause)
      elif not fact.bits & _DIFFERS:
        results[i] = fact._replace(error=Cause())
      elif sources := fact.bits & _SOURCES:
        # A flag has no derivative, so `sharing` may pass it to code before the update.
        cause = fact.cause or self._context.cause(Reason.STATISTIC, eqn)
        results[i] = Fact(sources | facts.GLOBAL | facts.SUM, cause=cause)
        rule.agreed[i] = how
    return results

  def decide(self, eqn: Any, twin: Any, operands: list[Fact]) -> dict[int, int]:
    """Notes the decisions among an equation's operands, and returns them as `Rule.shares`."""
    names, shares = {}, {}
    if eqn.primitive is optimizer.marker:
      names, self._has_updated = _arguments(eqn), True
    elif self._has_updated and 'jvp(' not in str(eqn.source_info.name_stack):
      if any(x.bits & _STATE and not x.bits & facts.BATCH for x in operands):
        sources = _SOURCES | facts.PARAMS
        names = {i: '' for i in _steering(eqn) if operands[i].bits & sources}
    is_paired = twin and len(twin.invars) == len(eqn.invars)
    for i, name in names.items() if is_paired else ():
      if (fact := operands[i]).has_global and not fact.bits & _DIFFERS:
        shares[i] = 0
        for v in jaxprs.variables([eqn.invars[i]]):
          self.decisions.setdefault(
            v, Decision(name, facts.line_of(eqn), fact, twin.invars[i])
          )
    return shares


def _reductions(jaxpr: Any) -> dict[Any, str]:
  """Returns 'min' or 'max' for each test for finiteness, and 'mean' for other steering scalars."""
  flags, used = {}, list(jaxpr.outvars)
  for eqn in jaxpr.eqns:
    if reduction := _of_flag(eqn, flags):
      flags[eqn.outvars[0]] = reduction
    if reduction in (None, 'count'):
      used += eqn.invars
  # Only the last flag is reduced, so that all leaves share one all-reduce.
  flags = {v: x for v, x in flags.items() if x != 'count'}
  found = {v: flags[v] for v in _scalars(used) if v in flags}

  updated, steering, passed = set(), set(), []
  for eqn in jaxpr.eqns:
    if eqn.primitive is optimizer.marker:
      updated.update(eqn.outvars)
      passed += _scalars([eqn.invars[i] for i in _arguments(eqn)])
    elif updated.intersection(jaxprs.variables(eqn.invars)):
      steering.update(_scalars([eqn.invars[i] for i in _steering(eqn)]))
  steering.update(passed)
  for eqn in reversed(jaxpr.eqns):
    for v in steering.intersection(eqn.outvars) - flags.keys():
      # A condition follows from the means of the numbers that it compares.
      is_cast = eqn.primitive.name == 'convert_element_type'
      if is_condition := _is_bool(v) or (is_cast and _is_bool(eqn.invars[0])):
        steering.update(_scalars(eqn.invars))
      if v in passed or not is_condition:
        found[v] = 'mean'
  return found


def _of_flag(eqn: Any, flags: dict[Any, str]) -> str | None:
  """Returns the reduction that makes a flag the unwrapped one, or 'count' for a sum of faults."""
  name, operands = eqn.primitive.name, jaxprs.variables(eqn.invars)
  if name == 'is_finite':
    return 'min'
  is_nan = name == 'ne' and eqn.invars[0] is eqn.invars[1]
  if is_nan or eqn.params.get('name') in ('isinf', 'isnan'):
    return 'max'
  found = set(map(flags.get, operands))
  if len(found) != 1 or not (reduction := found.pop()):
    return None
  if reduction == 'count':
    if any(np.any(x.val) for x in eqn.invars if x not in operands):
      return None
    if name in (*_MOVES, 'add', 'reduce_sum'):
      return reduction
    is_against_zero = len(operands) == 1 and eqn.invars[0] in operands
    return (
      {'eq': 'min', 'ne': 'max', 'gt': 'max'}.get(name)
      if is_against_zero
      else None
    )
  if name == 'convert_element_type' and not _is_bool(eqn.outvars[0]):
    return 'count' if reduction == 'max' else None
  if name == 'not':
    return 'min' if reduction == 'max' else 'max'
  return reduction if name in _KEEPS[reduction] else None


def _arguments(marker: Any) -> dict[int, str]:
  """Returns the names of an update's extra scalars, by position. `control` is each worker's own."""
  positions = marker.params['structure'].unflatten(range(len(marker.invars)))
  extra = jax.tree.leaves_with_path(positions.extra | {'control': None})
  return {
    i: leaves.path_text(path)
    for path, i in extra
    if _is_scalar(marker.invars[i])
  }


def _steering(eqn: Any) -> list[int]:
  """Returns the scalar operands that are a condition, or a factor of an array."""
  name = eqn.primitive.name
  is_factor = name in ('mul', 'div') and not _is_scalar(eqn.outvars[0])
  return [
    i
    for i, x in enumerate(eqn.invars)
    if _is_scalar(x) and (is_factor or _is_bool(x) or (name, i) == ('cond', 0))
  ]


def _scalars(atoms: Sequence[Any]) -> list[Any]:
  return list(filter(_is_scalar, jaxprs.variables(atoms)))


def _is_scalar(atom: Any) -> bool:
  return getattr(atom.aval, 'shape', None) == ()


def _is_bool(atom: Any) -> bool:
  return getattr(atom.aval, 'dtype', None) == jnp.bool_

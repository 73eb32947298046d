"""Finds what a step or a chain does to a method's updates before they reach the parameters.

The updates of gossip, local steps and `delay=1` lead to a model that the method has chosen, so
nothing may scale or mask them. A decay or a projection of the parameters is harmless.
"""

from __future__ import annotations

import functools
import operator
from collections.abc import Sequence
from typing import Any, NamedTuple

import jax.numpy as jnp
import numpy as np
from jax.extend import core

from jax_dsgd._internal import dataflow, tags
from jax_dsgd.runtime._global_jit import facts

_RATE = 2**-7  # stands for any number that the trace does not show
_METHODS = 'gossip, local steps or delay=1'
_REMEDY = (
  'move the learning rate, mask or clipping into the optimizer inside the method; '
  'optax.inject_hyperparams lets a loop change a rate'
)


class Term(NamedTuple):
  """A value of the form `weights * parameters + factor * updates`, or else the number `factor`.

  Attributes:
    leaves: as bits, the leaves whose updates it holds.
    weights: the coefficient of the parameters.
    factor: that of the updates.
    line: the user's line that first changed the factor.
    guard: that of a condition which may discard the updates.
  """

  leaves: int = 0
  weights: float = 0.0
  factor: float = _RATE
  line: str = ''
  guard: str | None = None

  @property
  def is_model(self) -> bool:
    """Whether the updates have been added to the parameters."""
    return abs(self.weights) > abs(self.factor) / 2

  @property
  def is_changed(self) -> bool:
    """Whether the updates have a factor that the parameters lack."""
    return bool(self.leaves) and self.factor not in (1, self.weights)


WEIGHTS = Term(weights=1.0)


class Terms(dataflow.Analysis[Term]):
  """Follows the results of one marker, or else the updates from `tags.tag_final_updates`."""

  def __init__(self, marker: Any = None, count: int = 0):
    super().__init__()
    self._marker, self._count, self._line = marker, count, ''

  def constant(self, atom: Any) -> Term:
    """Returns a term that has the value of a real scalar."""
    is_scalar = isinstance(atom, core.Literal) and not np.ndim(atom.val)
    is_real = is_scalar and np.asarray(atom.val).dtype.kind in 'iuf'
    return Term(factor=float(np.nan_to_num(atom.val))) if is_real else Term()

  def join(self, facts_: Sequence[Term]) -> Term:
    """Returns the term whose updates have changed most."""
    term = max(
      facts_ or [Term()],
      key=lambda x: (
        x.is_changed,
        x.guard is not None,
        x.leaves > 0,
        x.weights != 0,
      ),
    )
    if not term.leaves and len({x.factor for x in facts_}) > 1:
      return term._replace(factor=_RATE)
    leaves = functools.reduce(operator.or_, (x.leaves for x in facts_), 0)
    return term._replace(leaves=leaves)

  def choice(self, eqn: Any, condition: Term, cases: Sequence[Term]) -> Term:
    """Notes a guard, or takes a choice by entry for a mask, unless it is a projection."""
    term = self.join(cases)
    if not term.leaves or all(x.leaves for x in cases):
      return term
    if eqn.primitive.name != 'select_n' or condition.guard is not None:
      return term._replace(guard=self._line_of(eqn))
    if condition.leaves or (
      term.is_model and not all(x.weights for x in cases)
    ):
      return term
    return self._scaled(eqn, term, _RATE)._replace(weights=term.weights)

  def inside(self, eqn: Any, jaxpr: Any, operands: list[Term]) -> list[Term]:
    """Keeps the line of a call, since its program may be cached from another."""
    outer, self._line = self._line, self._line_of(eqn)
    results = self.run(jaxpr, operands)
    self._line = outer
    return results

  def equation(self, eqn: Any, operands: list[Term]) -> list[Term]:
    """Returns the terms of the results. A scalar condition is a factor of 1 that is a guard."""
    count = len(eqn.outvars)
    if eqn is self._marker:
      updates = [Term(1 << i, factor=1) for i in range(self._count)]
      return updates + [Term()] * (count - self._count)
    if self._marker is None and tags.FINAL in str(eqn.source_info.name_stack):
      return [Term(1, factor=1)] * count
    operands = [
      Term(factor=1, guard='') if _is_condition(v.aval) else x
      for v, x in zip(eqn.invars, operands, strict=True)
    ]
    return super().equation(eqn, operands)

  def primitive(self, eqn: Any, operands: list[Term]) -> list[Term]:
    """Returns the terms of an operation's results."""
    name, term = eqn.primitive.name, self.join(operands)
    if name in ('device_put', 'optimization_barrier'):
      return operands
    if name == 'select_n':
      term = self.choice(eqn, operands[0], operands[1:])
    elif name in ('add', 'sub'):
      term = self._sum(eqn, *operands)
    elif name == 'neg':
      term = self._scaled(eqn, term, -1)
    elif name in ('mul', 'div') and not all(x.leaves for x in operands):
      term = self._product(eqn, *operands)
    elif name in facts.LINEAR - {'reduce_sum'} or name in facts.INDEXED:
      pass
    elif not term.leaves or name == 'update_of_workers':
      term = Term(
        weights=term.weights if name in ('clamp', 'max', 'min') else 0
      )
    elif not term.is_model:
      term = self._scaled(eqn, term, _RATE)
    return [term] * len(eqn.outvars)

  def _sum(self, eqn: Any, x: Term, y: Term) -> Term:
    y = self._scaled(eqn, y, -1) if eqn.primitive.name == 'sub' else y
    term = self.join([x, y])._replace(weights=x.weights + y.weights)
    if not term.leaves:  # The sign of a schedule is not known.
      return term._replace(factor=abs(x.factor + y.factor))
    return term._replace(factor=sum(z.factor for z in (x, y) if z.leaves))

  def _product(self, eqn: Any, x: Term, y: Term) -> Term:
    is_division = eqn.primitive.name == 'div'
    if not is_division and (y.leaves, abs(y.weights)) > (
      x.leaves,
      abs(x.weights),
    ):
      x, y = y, x
    factor = _RATE if y.leaves or y.weights else y.factor
    if is_division and factor not in (0, _RATE):
      factor = 1 / factor
    term = self._scaled(eqn, x, factor)
    return term if y.guard is None else term._replace(guard=self._line_of(eqn))

  def _scaled(self, eqn: Any, term: Term, factor: float) -> Term:
    line = term.line or (self._line_of(eqn) if term.leaves else '')
    # The bound keeps an overflow from ending in a NaN, which has no fixed point.
    weights, factor = (
      max(min(factor * x, 1e30), -1e30) for x in (term.weights, term.factor)
    )
    return term._replace(weights=weights, factor=factor, line=line)

  def _line_of(self, eqn: Any) -> str:
    return self._line or facts.line_of(eqn)


def text_of(term: Term) -> str:
  """Returns what is wrong with the updates in a result of the step."""
  if term.leaves and not term.is_changed:
    return (
      f'the step may discard its updates at {term.guard}, but keeps the new optimizer state, where '
      "a method holds its residual and the workers' models: roll the state back too"
    )
  verb = 'reverses' if term.factor < 0 else 'changes'
  what = (
    f'{verb} its updates at {term.line}' if term.leaves else 'drops an update'
  )
  return (
    f"the step {what}, but with {_METHODS}, the workers' models take the updates as they are: "
    f'{_REMEDY}'
  )


def check_chain(jaxpr: Any, count: int, line: str) -> None:
  """Checks the traced `update` of a chain for so many leaves, which is wrapped at a line."""
  inputs = [Term()] * (len(jaxpr.invars) - count) + [WEIGHTS] * count
  results = Terms().run(jaxpr, inputs)[:count]
  added = (x._replace(weights=x.weights + 1) for x in results)
  if factors := [x.factor for x in added if x.is_changed]:
    verb = 'reverses' if min(factors) < 0 else 'scales'
    raise ValueError(
      f'wrap_optimizer: the chain at {line} {verb} the updates of {_METHODS}, and so also the pull '
      f'toward the other workers: {_REMEDY}'
    )


def _is_condition(x: Any) -> bool:
  return getattr(x, 'shape', None) == () and x.dtype == jnp.bool_

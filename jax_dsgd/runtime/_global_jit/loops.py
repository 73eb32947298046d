"""Finds the facts of a `scan`, which may run over the examples, or over parts of the batch."""

from __future__ import annotations

import collections
import dataclasses
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from jax_dsgd._internal import jaxprs
from jax_dsgd.runtime._global_jit import facts
from jax_dsgd.runtime._global_jit.facts import Cause, Fact, Reason, Span
from jax_dsgd.runtime._global_jit.rules import Context

_COPIES = (
  'convert_element_type reduce_precision reshard sharding_constraint'.split()
)


@dataclasses.dataclass(frozen=True)
class Loop:
  """A `scan`.

  Attributes:
    eqn: its equation.
    twin: that on the global batch.
    context: that of the program around it.
    iterate: from the facts of the constants, the carry and what it scans over, to the results.
    total: from a result's position, its fact and its start, to the fact of a sum over examples.
  """

  eqn: Any
  twin: Any
  context: Context
  iterate: Callable[..., list[Fact]]
  total: Callable[[int, Fact, tuple[int, Fact]], Fact]

  def results(
    self, operands: Sequence[Fact], made_by: dict[int, Any]
  ) -> list[Fact]:
    """Returns the facts of the results."""
    constants, start, xs = self._with_counters(operands, made_by)
    if self.twin.params['length'] != self.eqn.params['length']:
      return self._over_examples(constants, start, xs)
    is_sliced = not self.context.is_dealt and self._slices_examples()
    if is_sliced or facts.join(constants + xs).bits & facts.GROUPED:
      return self._over_parts(constants, start, xs)
    return self.iterate(constants, start, xs)

  def _over_parts(
    self, constants: list[Fact], start: list[Fact], xs: list[Fact]
  ) -> list[Fact]:
    """A loop over micro-batches must treat them alike, and only add or stack its results."""
    eqn, context = self.eqn, self.context
    cause = (
      Cause()
      if context.runs_backward(eqn)
      else context.cause(Reason.REGROUPED, eqn)
    )
    kinds = zip(start, self._kinds_of_carry(), strict=True)
    carry = [x.wrong(cause) if kind == 'other' else x for x, kind in kinds]
    xs = [
      x.changed(drop=facts.GROUPED)
      if x.bits & facts.GROUPED
      else x.wrong(cause)
      for x in xs
    ]
    results = self.iterate(constants, carry, xs)
    for i, x in enumerate(results):
      if x.blocks.denominator > 1 and i >= len(start):
        x = x.changed(facts.GROUPED)
      elif x.blocks.denominator > 1:
        x = (
          x.wrong(cause)
          if x.bits & facts.AXIS
          else x.of_parts(eqn.params['length'])
        )
      if x.error.reason == Reason.REGROUPED:
        x = context.out_of_order(eqn, x, Reason.REGROUPED)
      results[i] = x
    return results

  def _over_examples(
    self, constants: list[Fact], start: list[Fact], xs: list[Fact]
  ) -> list[Fact]:
    """The length of the loop follows the batch. Its carry may be a sum."""
    kinds = self._kinds_of_carry()
    position = self.context.cause(Reason.POSITION, self.eqn)
    carry = [
      {'sum': facts.ZERO, 'constant': x, 'other': x.wrong(position)}[kind]
      for kind, x in zip(kinds, start, strict=True)
    ]
    xs = [x.changed(facts.EXAMPLES, facts.AXIS) for x in xs]
    results = self.iterate(constants, carry, xs)
    for i, x in enumerate(results):
      if i >= len(start):
        results[i] = x.changed(facts.EXAMPLES | facts.AXIS)
      elif kinds[i] == 'sum' and x.bits & facts.AXIS:
        results[i] = facts.join([x, start[i]])  # The cotangent of slices
      elif kinds[i] == 'sum':
        results[i] = self.total(i, x, (len(constants) + i, start[i]))
    return results

  def _slices_examples(self) -> bool:
    """Whether the body takes a dynamic slice of the examples, whose size follows the batch."""

    def cuts(eqn):
      return {
        size
        for x in _body(eqn).eqns
        if x.primitive.name == 'dynamic_slice'
        for size, length in zip(
          x.params['slice_sizes'], x.invars[0].aval.shape, strict=True
        )
        if size < length
      }

    return cuts(self.eqn) != cuts(self.twin)

  def _with_counters(
    self, operands: Sequence[Fact], made_by: dict[int, Any]
  ) -> list[list[Fact]]:
    """Splits the operands, and gives a span to those that count the iterations from 0."""
    eqn, body = self.eqn, _body(self.eqn)
    span = Span(eqn.params['length'])
    constants, start, xs = jaxprs.scan_operands(eqn, operands)
    increments = {
      (id(x.invars[0]), id(x.outvars[0]))
      for x in body.eqns
      if x.primitive.name == 'add'
      and np.array_equal(getattr(x.invars[1], 'val', 0), 1)
    }
    for i, old in enumerate(jaxprs.scan_operands(eqn, body.invars)[1]):
      counts = (id(old), id(body.outvars[i])) in increments
      if counts and start[i] == facts.ZERO and old.aval.dtype.kind in 'iu':
        start[i] = Fact(span=span)
      elif not start[i].bits & facts.AXIS:
        start[i] = start[i]._replace(span=None)
    for i, x in enumerate(jaxprs.scan_operands(eqn, eqn.invars)[2]):
      source = made_by.get(id(x))
      if source and source.primitive.name == 'iota' and x.aval.ndim == 1:
        xs[i] = xs[i]._replace(span=span)
    return [constants, start, xs]

  def _kinds_of_carry(self) -> list[str]:
    body = _body(self.eqn)
    carry = jaxprs.scan_operands(self.eqn, body.invars)[1]
    return _kinds(body, list(zip(carry, body.outvars, strict=False)))


def _body(eqn: Any) -> Any:
  return next(jaxprs.inner(eqn)).jaxpr


def _kinds(jaxpr: Any, pairs: list[tuple[Any, Any]]) -> list[str]:
  """Returns whether each result is a 'sum' that nothing else reads, a 'constant' or 'other'."""
  atoms = [*jaxpr.outvars, *(v for x in jaxpr.eqns for v in x.invars)]
  uses = collections.Counter(map(id, atoms))
  made_by = {id(v): x for x in jaxpr.eqns for v in x.outvars}

  def kind(old, new):
    if new is old:
      return 'constant'
    if (eqn := made_by.get(id(new))) is None:
      return 'other'
    name, is_once = eqn.primitive.name, uses[id(old)] == uses[id(new)] == 1
    if name in _COPIES:
      found = kind(old, eqn.invars[0])
    elif name in ('add', 'add_any'):
      is_sum = {kind(old, x) for x in eqn.invars} != {'other'}
      found = 'sum' if is_sum else 'other'
    elif name in jaxprs.CALLS and any(x is old for x in eqn.invars):
      inner = jaxprs.called(eqn)[0]
      first = inner.invars[[x is old for x in eqn.invars].index(True)]
      (found,) = _kinds(inner, [(first, inner.outvars[eqn.outvars.index(new)])])
    else:
      found = 'other'
    return 'other' if found == 'sum' and not is_once else found

  return [kind(*x) for x in pairs]

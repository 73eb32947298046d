"""Keeps the size of the global batch away from code that sorts or ranks a worker's examples.

Such code is refused unless the user accepts it. Its ranks then end at the
worker's number of examples, so a quantile's index, a threshold for ranks and their divisor
must follow from that number too. A count that only divides a sum stays global.
"""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from typing import Any

from jax_dsgd.runtime._global_jit import axes, facts, mixing
from jax_dsgd.runtime._global_jit.facts import Fact, Reason
from jax_dsgd.runtime._global_jit.rules import Context

_SUMS = ('reduce_sum', 'dot_general')


def is_coupled(fact: Fact) -> bool:
  """Whether a value depends on which examples share a worker."""
  return (
    fact.error.reason <= Reason.SIZE or fact.error.reason == Reason.POSITION
  )


def with_own_sizes(
  eqn: Any, operands: Sequence[Fact], context: Context
) -> list[Fact]:
  """Drops the global values that coupled code must not see, also in its backward pass."""
  if own := _own_operands(eqn, operands, context):
    context.own_sizes.add(context.place + facts.place_of(eqn))
  # A cotangent does not show that it belongs to coupled code, but its place does.
  if context.own_sizes and context.runs_backward(eqn):
    if context.place + facts.place_of(eqn) in context.own_sizes:
      own = {i for i, x in enumerate(operands) if x.has_global}
  found = list(operands)
  for i in own:
    fact = found[i].changed(facts.LOST | facts.UNSCALED)
    cause = fact.cause._replace(is_vouched=context.vouches_for(eqn))
    found[i] = fact._replace(cause=cause) if cause else fact
  return found


def _own_operands(
  eqn: Any, operands: Sequence[Fact], context: Context
) -> set[int]:
  """Returns the operands of an equation that must not have their global values."""
  is_product = eqn.primitive.name in facts.PRODUCTS

  def must_be_own(x, other):
    has_examples = other.bits & facts.EXAMPLES
    if is_coupled(x) and x.bits & facts.SUM and has_examples and not x.degree:
      return not context.synchronizes  # Such as a trimmed mean
    # Python may have rounded it, as in `int(0.7 * len(x))`.
    is_rounded = x.bits & facts.ROUNDED or x.cause.reason == Reason.SIZE
    is_factor = is_product and not other.bits & facts.RANK
    is_threshold = x.degree and has_examples and not is_factor
    return is_coupled(other) and (is_rounded or is_threshold)

  if not any(map(is_coupled, operands)):
    return set()
  pairs = itertools.permutations(enumerate(operands), 2)
  return {i for (i, x), (_, y) in pairs if x.has_global and must_be_own(x, y)}


def of_result(
  eqn: Any,
  i: int,
  fact: Fact,
  operands: Sequence[Fact],
  before: Sequence[int | None],
  context: Context,
) -> Fact:
  """Completes the fact of result i, given the axis of examples in each operand."""
  name = eqn.primitive.name
  if name == 'sort':
    return fact.changed(operands[i].bits & facts.RANK)
  is_running = name.startswith('cum') or (name, i) == ('top_k', 1)
  # Such as the number of examples that are smaller
  is_over_pairs = name in _SUMS and axes.IRREGULAR in before
  if (is_running and mixing.mixes(eqn, before)) or is_over_pairs:
    return fact.changed(facts.RANK)

  # A sum of ranks grows faster than the batch, so its total does not fit the global size.
  # The quotient stays the worker's own, and a result averages it.
  if fact.bits & facts.RANK and fact.has_global and _divides(eqn, operands):
    if fact.degree:
      context.own_sizes.add(context.place + facts.place_of(eqn))
    fact = fact.changed(facts.UNEQUAL, facts.GLOBAL | facts.SUM)
    return fact._replace(degrees=frozenset({0}))
  return fact


def _divides(eqn: Any, operands: Sequence[Fact]) -> bool:
  """Whether an operation divides by a size or a count."""
  if eqn.primitive.name == 'div':
    return operands[1].degree > 0
  return eqn.primitive.name == 'mul' and any(x.degree < 0 for x in operands)

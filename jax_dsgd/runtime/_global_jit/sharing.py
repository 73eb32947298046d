"""Changes the operands of an equation, so that the workers compute what the unwrapped step does.

Workers use the global value of a count or a statistic, and average a statistic's cotangent. Values
of different degrees are scaled to one, so a summed loss gets its gradient.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import jax.numpy as jnp

from jax_dsgd.runtime._global_jit import facts, optimizer, ranks
from jax_dsgd.runtime._global_jit.facts import Fact, Reason
from jax_dsgd.runtime._global_jit.rules import Context, Rule

LARGEST_SUM = (
  1 << 14
)  # entries that a statistic or a smaller result may all-reduce

_VARIES = facts.PARAMS | facts.UNEQUAL | facts.EXAMPLES
# The operations whose operands must have one degree
_SUMS = {
  *'add add_any sub concatenate pad stack'.split(),
  *facts.HOMOGENEOUS,
  *facts.COMPARISONS,
}


def shared(
  eqn: Any,
  operands: Sequence[Fact],
  meets_examples: bool,
  rule: Rule,
  context: Context,
) -> list[Fact]:
  """Returns the facts of an equation's operands after these changes, and notes them in its rule."""
  is_backward, found = context.runs_backward(eqn), list(operands)
  for i, fact in enumerate(operands):
    if _is_count(eqn, i, fact):
      is_needed = not rule.is_call and (
        meets_examples or _is_due(eqn, i, operands, is_backward)
      )
      is_scalar = eqn.invars[i].aval.size == 1 and (is_needed or rule.is_alone)
      is_shared = is_scalar or _is_divisor(eqn, i)
    else:
      is_shared = False
    if not is_shared and _is_statistic(eqn, i, operands, rule, context):
      is_used = meets_examples or eqn.primitive.name == 'custom_linear_solve'
      is_used |= is_backward and _is_nonlinear(eqn, i, operands)
      if fact.has_global:
        is_shared = rule.is_alone or (is_used and not rule.is_call)
      elif meets_examples and is_backward and not rule.is_call:
        rule.averaged.add(i)
        found[i] = fact.changed(drop=facts.SUM | facts.GRADIENT)
    if is_shared:
      # An integer cannot be divided among the workers, so each takes all of it.
      degree = rule.shares[i] = fact.degree * _is_float(eqn.invars[i])
      if fact.blocks.denominator > 1:
        fact = fact.wrong(context.cause(Reason.REGROUPED, eqn))
      found[i] = fact.changed(drop=facts.SUM | facts.ROUNDED)._replace(
        degrees=frozenset({degree}), cause=fact.error
      )
    elif meets_examples and not (context.synchronizes or rule.is_call):
      if fact.has_global and fact.bits & facts.SUM and fact.bits & facts.PARAMS:
        found[i] = fact.local()  # Even the metrics follow each worker's own.
  for i, degree in _degrees(eqn, found, context).items():
    if found[i].degree != degree:
      rule.scaled[i] = found[i].degree - degree
      found[i] = found[i]._replace(degrees=frozenset({degree}))
  return found


def _is_divisor(eqn: Any, i: int) -> bool:
  return (eqn.primitive.name, i) == ('div', 1)


def _is_float(atom: Any) -> bool:
  return jnp.issubdtype(getattr(atom.aval, 'dtype', bool), jnp.inexact)


def _differs(fact: Fact) -> bool:
  """Whether a worker's own value is not its share of the global one."""
  return bool(fact.bits & facts.SUM or fact.cause or len(fact.degrees) > 1)


def _is_count(eqn: Any, i: int, fact: Fact) -> bool:
  """Whether operand i has a global value to use, which does not depend on the parameters."""
  if not fact.has_global or fact.bits & _VARIES or not _differs(fact):
    return False
  if ranks.is_coupled(fact) and not (_is_divisor(eqn, i) and fact.degree):
    return False
  is_whole = not fact.degree and fact.bits & (facts.SUM | facts.ROUNDED)
  return _is_float(eqn.invars[i]) or bool(is_whole)


def _is_due(
  eqn: Any, i: int, operands: Sequence[Fact], is_backward: bool
) -> bool:
  """Whether a scalar count must be global from this equation on.

  A plain sum stays the worker's own, since it may be a gradient that is written by hand. So does
  any scalar among other global scalars, since it may become an index; see `ranks`.
  """
  joined = facts.join(operands)
  can_wait = (
    joined.has_global
    and not (joined.bits & _VARIES or is_backward)
    and all(getattr(x.aval, 'size', 0) == 1 for x in eqn.outvars)
  )
  return bool(operands[i].cause) and not can_wait


def _is_statistic(
  eqn: Any, i: int, operands: Sequence[Fact], rule: Rule, context: Context
) -> bool:
  """Whether operand i is a small statistic of the batch, or the cotangent of one."""
  fact, atom = operands[i], eqn.invars[i]
  never = (
    facts.EXAMPLES | facts.LARGE | facts.FINISHED | facts.UNSCALED | facts.RANK
  )
  if not context.synchronizes or context.is_alone or fact.bits & never:
    return False
  # A buffer that is read by rank, as that of experts with a capacity, is each worker's own.
  if any(x.bits & facts.RANK and x.bits & facts.BATCH for x in operands):
    return False
  if fact.has_global:
    is_of_batch = fact.bits & (facts.BATCH | facts.PARAMS) and _differs(fact)
    # Integer counts may be the sizes of groups into which a worker sorts its own examples.
    may_sort = (
      rule.is_alone
      or context.vouches_for(eqn)
      or any(map(ranks.is_coupled, operands))
    )
    return bool(is_of_batch) and (
      _is_float(atom) or not (fact.degree and may_sort)
    )
  # A cotangent may also follow from a statistic alone, as in the load balancing of experts.
  is_linear = not fact.cause or (
    fact.bits & facts.GRADIENT and fact.cause.reason != Reason.GRADIENT
  )
  is_sum = fact.bits & facts.SUM and eqn.primitive.name != 'reduce_scatter'
  return bool(is_linear and is_sum) and _is_float(atom)


def _is_nonlinear(eqn: Any, i: int, operands: Sequence[Fact]) -> bool:
  """Whether a backward pass needs more of a statistic than the mean of the workers' parts."""
  sums = sum(bool(x.bits & facts.SUM) for x in operands)
  name = eqn.primitive.name
  is_linear = name in (*facts.LINEAR, 'mul', 'dot_general') or (name, i) == (
    'div',
    0,
  )
  is_plain = (
    len(operands[i].degrees) < 2
    and operands[i].cause.reason != Reason.STATISTIC
  )
  return not (is_linear and is_plain) or sums > 1


def _degrees(
  eqn: Any, operands: Sequence[Fact], context: Context
) -> dict[int, int]:
  """Returns the degree that each operand must get. Sizes and counts keep theirs; see `ranks`."""
  name, is_backward = eqn.primitive.name, context.runs_backward(eqn)
  places = range(len(operands))
  if is_update := eqn.primitive is optimizer.marker:
    places = optimizer.gradient_places(eqn)
  elif name in facts.INDEXED:
    places = places[facts.INDEXED[name]]
  terms = {
    i: operands[i]
    for i in places
    if operands[i].degrees and _is_float(eqn.invars[i])
  }
  known = {
    i: x
    for i, x in terms.items()
    if len(x.degrees) == 1 and not (x.bits & facts.UNSCALED or x.doubt)
  }
  if is_update:
    return dict.fromkeys(known, 0)
  joined = facts.join([*terms.values()])
  # What has a global value is exact there. A solver in a loop must keep the size of its cotangents.
  is_global = joined.has_global and not (
    joined.bits & facts.EXAMPLES or is_backward
  )
  is_solver = context.is_alone and is_backward and name != 'add_any'
  is_rank = ranks.is_coupled(joined) and not (
    is_backward or joined.bits & facts.GRADIENT
  )
  if known != terms or is_global or is_solver or is_rank:
    return {}
  if name in _SUMS or name in facts.INDEXED:
    degrees = {x.degree for x in terms.values()}
    is_cotangent = (
      is_backward and joined.bits & facts.EXAMPLES and -1 in degrees
    )
    return dict.fromkeys(
      terms, -1 if is_cotangent else min(degrees, key=abs, default=0)
    )
  is_narrowed = (
    name == 'convert_element_type' and eqn.params['new_dtype'].itemsize < 2
  )
  return (
    dict.fromkeys(terms, 0) if name in facts.NONLINEAR or is_narrowed else {}
  )

"""Decides which global divisors and scalars the workers use in place of their own."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import jax.numpy as jnp

from jax_dsgd.runtime._global_jit import facts, ranks
from jax_dsgd.runtime._global_jit.facts import Fact

_VARIES = facts.PARAMS | facts.UNEQUAL | facts.EXAMPLES


def is_divisor(eqn: Any, i: int) -> bool:
  """Whether an equation divides by operand i."""
  return (eqn.primitive.name, i) == ('div', 1)


def is_possible(eqn: Any, i: int, fact: Fact) -> bool:
  """Whether operand i has a global value that a worker may use and that differs from its own."""
  is_sum = fact.bits & facts.SUM
  if not fact.has_global or fact.bits & _VARIES or not (is_sum or fact.cause):
    return False
  if ranks.is_coupled(fact) and not (is_divisor(eqn, i) and fact.degree):
    return False
  if jnp.issubdtype(eqn.invars[i].aval.dtype, jnp.floating):
    return True
  # An integer cannot be divided among the workers.
  return not fact.degree and bool(is_sum or fact.bits & facts.ROUNDED)


def is_due(
  eqn: Any, i: int, operands: Sequence[Fact], is_backward: bool
) -> bool:
  """Whether a scalar must be global from this equation on.

  A plain sum stays the worker's own, since it may be a gradient that is written by hand. So does
  any scalar among other global scalars, since it may become an index; see `ranks`.
  """
  joined = facts.join(operands)
  can_wait = (
    joined.has_global
    and not (joined.bits & _VARIES or is_backward)
    and all(getattr(x.aval, 'size', 0) == 1 for x in eqn.outvars)
  )
  meets_examples = joined.bits & facts.EXAMPLES
  return bool(meets_examples or (operands[i].cause and not can_wait))

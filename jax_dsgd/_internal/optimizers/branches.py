"""Runs a part of an update only in some steps."""

from __future__ import annotations

from collections.abc import Callable

import jax

from jax_dsgd import collectives
from jax_dsgd._internal import custom_rules
from jax_dsgd._internal.leaves import PyTree


def run_if(
  condition: jax.Array | bool, step: Callable[[PyTree], PyTree], carry: PyTree
) -> PyTree:
  """Returns `step(carry)` if the condition holds, else `carry`.

  It is a loop of at most one iteration. A loop changes its buffers in place,
  where `lax.cond` would copy them; and under `vmap` the step is not computed if
  no worker needs it. If Python knows the condition, there is no loop.
  """
  if isinstance(condition, bool):
    return collectives.vary_like(step(carry), carry) if condition else carry

  def iterate(loop_state):
    running, carry = loop_state
    return running & False, collectives.vary_like(step(carry), carry)

  def loop(condition, carry):
    return jax.lax.while_loop(lambda x: x[0], iterate, (condition, carry))[1]

  if collectives.cut_axis.value is not None:  # The cut looks for the bare loop.
    return loop(condition, carry)
  return custom_rules.as_branch(
    loop, condition, carry, axis_size=lambda x: collectives.worker_count([x])
  )

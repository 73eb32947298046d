"""With `local_statistics=True`, keeps counts and metrics local within a round of local steps."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import jax

from jax_dsgd import collectives
from jax_dsgd._internal import jaxprs, leaves, tags
from jax_dsgd._internal.optimizers import accumulation
from jax_dsgd.runtime._global_jit.traces import Traces, operands_of

# `(function that communicates, function that does not) -> result`
Choice = Callable[[Callable[[], Any], Callable[[], Any]], Any]


def clock_of(traces: Traces) -> tuple[int, int] | None:
  """Returns the position of the step within the round, and the period; None if nothing is local.

  A value may stay local only if it neither steers the update nor lives on in the next step.
  """
  if not traces.options.local_statistics or len(traces.own_models) != 1:
    return None
  (eqn,), jaxpr = traces.own_models, traces.part.closed.jaxpr
  operands = operands_of(eqn)
  if leaves.nodes(operands.state, accumulation.AccumulateState):
    return None  # Its `step` counts micro-batches.
  types = jax.tree.map(lambda v: v.aval, operands.params)
  period = eqn.params['optimizer'].kind(types).period
  steps = map(traces.argument, leaves.our_fields(operands.state, 'step'))
  position = next(steps, None)
  if period < 2 or position is None or traces.examples.guards.decisions:
    return None
  before = jaxprs.needed_for(eqn.invars, jaxpr.eqns)
  before += [y for x in before for y in jaxprs.inner_equations(x)]
  if traces.estimates & {*before} or _has_running_result(traces):
    return None
  return position, period


def choice(traces: Traces, args: list[Any]) -> Choice | None:
  """Returns a function that communicates only in the last step of a round."""
  if (clock := clock_of(traces)) is None:
    return None
  step, period = args[clock[0]], clock[1]
  is_due = collectives.uniform(step + 1 >= period, traces.workers.axis_name)

  def choose(together, alone):
    with tags.tag_counts(tags.PERIOD, {'steps': period}):
      return jax.lax.cond(is_due, together, alone)

  return choose


def _has_running_result(traces: Traces) -> bool:
  """Whether a result that workers reduce may continue an argument, as a running mean does."""
  jaxpr = traces.part.closed.jaxpr
  results = [jaxpr.outvars[i] for i in traces.plans]
  kinds = {(v.aval.shape, v.aval.dtype) for v in results}
  used = {
    v
    for eqn in jaxprs.needed_for(results, jaxpr.eqns)
    for v in jaxprs.variables(eqn.invars)
  }
  return any(
    v in used and (v.aval.shape, v.aval.dtype) in kinds
    for i, v in enumerate(jaxpr.invars)
    if not (traces.is_batch[i] or traces.is_row[i] or i in traces.trained)
  )

"""Refuses a step in which the workers do not compute what the unwrapped step does."""

from __future__ import annotations

import collections
import itertools
import warnings
from collections.abc import Iterator
from typing import Any

import jax

from jax_dsgd._internal import jaxprs
from jax_dsgd.runtime._axis import WorkerAxis
from jax_dsgd.runtime._global_jit import factors, facts, results
from jax_dsgd.runtime._global_jit.facts import Cause, Fact, Reason
from jax_dsgd.runtime._global_jit.guards import Decision
from jax_dsgd.runtime._global_jit.traces import Traces, markers, operands_of

_TEXTS = {
  Reason.COUPLED: (
    'the code{at} is not known to treat each example alone, and each worker sees only 1/{count} of '
    'the batch: mix or shuffle examples before the wrapped step, call jax.lax.all_gather(x, '
    '{axis!r}, tiled=True) on both sides of what the loss compares, or pack graphs as '
    'docs/frameworks.md shows'
  ),
  Reason.SIZE: (
    'a size or a factor{at} does not follow the batch, of which each worker sees 1/{count}: '
    "take it from the batch's shape"
  ),
  Reason.OPAQUE: (
    'the code{at} cannot be followed: a kernel that draws random numbers needs a seed for each '
    'example, and what passes through a ref is taken for a mean'
  ),
  Reason.CLIPPED: (
    "the backward pass{at} clips cotangents, which are {count} times larger on a worker's part of "
    "the batch: divide the bound by the size of the batch, taken from the batch's shape"
  ),
  Reason.REGROUPED: (
    'the code{at} treats parts of the batch differently, and not every worker can get a share of '
    'each: make every part a multiple of {count} examples, or give the parts an axis of their own, '
    'with batch_axis=1'
  ),
  Reason.POSITION: (
    'the code{at} depends on the positions of examples, which start anew on each worker: pass '
    'such values in the batch'
  ),
  Reason.GRADIENT: (
    'the code{at} needs the mean gradient, of which workers know only the norm: move a clipping by '
    'value, or SAM, into the optimizer inside the method'
  ),
  Reason.STATISTIC: (
    'a statistic{at} cannot cover the global batch, as it is too large, or inside a shard_map or a '
    "branch or loop that depends on the batch: compute it outside, or keep each worker's own with "
    'local_statistics=True'
  ),
  Reason.UNKNOWN: 'the analysis cannot follow the step{at}',
}
_BOTH_TOWERS = (
  ' If the loss compares examples with gathered ones, gather both towers, so that every worker '
  'has all scores.'
)


def text_of(cause: Cause, workers: WorkerAxis) -> str:
  """Returns a cause, and what the user can do."""
  at = f' at {cause.line}' if cause.line else ''
  axis = workers.axis_name
  return _TEXTS[cause.reason].format(at=at, count=workers.count, axis=axis)


def of_gradient(traces: Traces, fact: Fact) -> Cause:
  """Returns why the mean of the workers' gradients of a leaf is not the unwrapped gradient."""
  cause = min([fact.cause, *traces.found])
  if fact.degrees - {0} and cause.reason >= Reason.STATISTIC:
    is_vouched = cause.is_vouched or not traces.options.exact
    cause = Cause(Reason.SIZE, cause.line, is_vouched)
  return fact.doubted(cause)


def check(traces: Traces) -> None:
  """Raises for the first change that the user has not accepted. Warns of what cannot be known."""
  if changed := list(misapplied(traces)):
    term = min((x[-1] for x in changed), key=lambda x: x.factor)
    raise ValueError(f'wrap_step: {factors.text_of(term)}')
  if stale := _stale_copies(traces):
    warnings.warn(
      f'wrap_step: {stale[0]} will follow stale parameters, which change only with a round or a '
      "refresh: update an EMA or a target network from the optimizer's mean_model, or accept the "
      'lag',
      stacklevel=4,
    )
  if not (found := [x for x in changes(traces) if not x[1].is_vouched]):
    return
  name, cause, remedy = min(found, key=lambda x: x[1].reason == Reason.UNKNOWN)
  text = f'{name}: {text_of(cause, traces.workers)}'
  equations = jaxprs.equations(traces.part.closed.jaxpr)
  gathers = traces.axes and any(
    x.primitive.name == 'all_gather' for x in equations
  )
  if gathers and cause.reason in (Reason.COUPLED, Reason.SIZE, Reason.POSITION):
    remedy += _BOTH_TOWERS
  if cause.reason != Reason.GRADIENT:
    remedy += ' If dsgd.verify finds no difference, put that code under dsgd.runtime.vouched()'
  if cause.reason != Reason.UNKNOWN:
    raise ValueError(f'wrap_step would change {text}.{remedy}')
  warnings.warn(f'wrap_step may change {text}.{remedy}', stacklevel=4)


def changes(traces: Traces) -> list[tuple[str, Cause, str]]:
  """Returns the name and the cause of each value that may differ, and a further remedy."""
  is_local = traces.options.local_statistics
  accepted = Reason.NONE, *[Reason.STATISTIC] * is_local
  found = _causes(traces) if traces.workers.count > 1 else ()
  return [x for x in found if x[1].reason not in accepted]


def _causes(traces: Traces) -> Iterator[tuple[str, Cause, str]]:
  for fact in itertools.chain(*traces.examples.gradients.values()):
    yield 'the gradient', of_gradient(traces, fact), ''
  for x in traces.examples.guards.decisions.values():
    if not results.declared_for(x.argument, traces.options.patterns):
      yield name_of(x), x.fact.doubted(x.fact.error), ''
  for i, plan in traces.plans.items():
    if not plan.is_declared:
      name = traces.whole.results.names[i]
      remedy = f" To combine the workers' own values, pass metrics={{{name!r}: 'mean'}}."
      yield (
        f'the result {name!r}',
        traces.results[i].doubted(plan.cause),
        remedy,
      )


def name_of(decision: Decision) -> str:
  """Returns the name of a scalar that steers an update."""
  if decision.argument:
    return f'the argument {decision.argument!r} of update'
  return f'the condition or factor at {decision.line}'


def misapplied(
  traces: Traces,
) -> Iterator[tuple[Any, int, int | None, factors.Term]]:
  """Yields each update that the parameters take otherwise than the optimizer's state does.

  It is given by its marker, its leaf, the result that holds it, and its term there.
  """
  jaxpr = traces.part.closed.jaxpr
  is_guarded = any(
    not x.argument for x in traces.examples.guards.decisions.values()
  )
  for eqn in markers(jaxpr) if is_guarded else traces.own_models:
    types, own = jax.tree.leaves_with_path(_types(eqn)), {}
    if eqn in traces.own_models:
      kind = eqn.params['optimizer'].kind(_types(eqn))
      # Rounds of one step always start from the program's parameters.
      own = (
        {} if kind.period == 1 else dict(jax.tree.leaves_with_path(kind.own))
      )
    keeps_state = eqn.outvars[len(types)] in jaxpr.outvars
    for leaf, (i, term) in enumerate(new_parameters(traces, eqn)):
      path, _ = types[leaf]
      if path in own and (i is None or term.is_changed):
        yield eqn, leaf, i, term
      elif keeps_state and term.guard is not None:
        yield eqn, leaf, None, term._replace(factor=1)


def new_parameters(
  traces: Traces, marker: Any
) -> Iterator[tuple[int | None, factors.Term]]:
  """Yields for each leaf the result that takes its update most plainly, and its term there."""
  jaxpr, types = traces.part.closed.jaxpr, jax.tree.leaves(_types(marker))
  inputs = [
    factors.WEIGHTS if i in traces.trained else factors.Term()
    for i in range(len(jaxpr.invars))
  ]
  terms = factors.Terms(marker, len(types)).run(jaxpr, inputs)
  ranked = sorted(
    (not x.is_model, x.is_changed, x.guard is not None, i)
    for i, x in enumerate(terms)
    if x.leaves
  )
  for leaf, x in enumerate(types if ranked else ()):
    holders = (i for *_, i in ranked if terms[i].leaves >> leaf & 1)
    i = next((i for i in holders if jaxpr.outvars[i].aval.size >= x.size), None)
    yield i, factors.Term() if i is None else terms[i]


def _types(marker: Any) -> Any:
  return jax.tree.map(lambda v: v.aval, operands_of(marker).like)


def _stale_copies(traces: Traces) -> list[str]:
  """Returns the results that mix the parameters into another array, as an EMA does."""
  shapes = collections.Counter(
    v.aval.shape
    for eqn in traces.own_models
    if eqn.params['optimizer'].is_stale(_types(eqn))
    for v in jax.tree.leaves(operands_of(eqn).params)
  )
  outputs = traces.part.closed.jaxpr.outvars
  updated = [
    i
    for i, fact in enumerate(traces.results)
    if fact.bits & facts.PARAMS and i not in traces.own_results
  ]
  counts = collections.Counter(outputs[i].aval.shape for i in updated)
  return [
    f'the result {traces.whole.results.names[i]!r}'
    for i in updated
    if counts[outputs[i].aval.shape] > shapes[outputs[i].aval.shape] > 0
    and traces.results[i].bits & facts.OTHER
  ]

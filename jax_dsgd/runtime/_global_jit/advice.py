"""Tells the user where the workers do not compute what the unwrapped step does."""

from __future__ import annotations

import collections
import itertools
import warnings
from collections.abc import Iterator, Sequence
from typing import Any

import jax

from jax_dsgd.runtime._axis import WorkerAxis
from jax_dsgd.runtime._global_jit import factors, facts, results
from jax_dsgd.runtime._global_jit.facts import Cause, Fact, Reason
from jax_dsgd.runtime._global_jit.guards import Decision
from jax_dsgd.runtime._global_jit.traces import Traces, markers, operands_of

_TEXTS = {
  Reason.COUPLED: (
    'the code{at} couples examples, as a contrastive loss or a shuffle does, but each worker sees '
    'only its own 1/{count} of the batch: keep what belongs together in one example, as '
    'docs/frameworks.md shows for packed graphs, or accept the smaller batch'
  ),
  Reason.SIZE: (
    'a size or a factor{at} does not follow the batch, of which each worker sees 1/{count}: '
    "take it from the batch's shape"
  ),
  Reason.OPAQUE: (
    'the code{at} cannot be followed: a kernel that draws random numbers needs a seed for each '
    'example, and what passes through a ref is taken for a mean'
  ),
  Reason.STATISTIC: (
    "a statistic{at} is that of one worker's examples: if it is batch normalization, synchronize "
    "it with {axis!r} in the layer's axis_name, for two to four more round trips per layer and "
    'step; if it is the norm or clipping of a gradient, accept that, and name such a result in '
    'metrics='
  ),
  Reason.CLIPPED: (
    "the backward pass{at} clips cotangents, which are {count} times larger on a worker's part of "
    "the batch: divide the bound by the size of the batch, taken from the batch's shape"
  ),
  Reason.REGROUPED: (
    'each worker cuts its own examples into micro-batches{at}, which are not those of the global '
    'batch: give them an axis of their own, with batch_axis=1'
  ),
  Reason.POSITION: (
    'the code{at} depends on the positions of examples, which start anew on each worker: pass '
    'such values in the batch'
  ),
  Reason.SUMMED: (
    'the loss seems to be a sum over the batch, so the mean over workers is {count} times smaller '
    'than your gradient: divide by the size of the batch'
  ),
  Reason.UNKNOWN: 'the analysis cannot follow the step{at}',
}


def text_of(cause: Cause, workers: WorkerAxis) -> str:
  """Returns a cause, and what the user can do."""
  at = f' at {cause.line}' if cause.line else ''
  axis = workers.axis_name
  return _TEXTS[cause.reason].format(at=at, count=workers.count, axis=axis)


def of_gradient(traces: Traces, fact: Fact) -> Cause:
  """Returns why the mean of the workers' gradients of a leaf is not the unwrapped gradient."""
  cause = min([fact.cause, *traces.found])
  if not cause and fact.degrees - {0}:
    cause = Cause(Reason.SUMMED if 1 in fact.degrees else Reason.SIZE)
  return fact.doubted(cause)


def warn(traces: Traces) -> None:
  """Warns once of each reason, with the results that it changes. Refuses reversed updates."""
  if changed := list(misapplied(traces)):
    eqn, *_, term = min(changed, key=lambda x: x[-1].factor)
    if _cannot_train(eqn, term.factor):
      raise ValueError(f'wrap_step: {factors.text_of(term)}')
    warnings.warn(f'wrap_step: {factors.text_of(term)}', stacklevel=4)
  names, causes = collections.defaultdict(dict), {}
  found = []
  for fact in itertools.chain(*traces.examples.gradients.values()):
    found.append(('the gradient', of_gradient(traces, fact)))
    # A user who accepts batch normalization must still learn of a summed loss.
    if 1 in fact.degrees and fact.cause.reason == Reason.STATISTIC:
      found.append(('the gradient', fact.doubted(Cause(Reason.SUMMED))))
  for i, plan in traces.plans.items():
    if not (plan.is_declared and plan.cause.reason == Reason.STATISTIC):
      name = f'the result {traces.whole.results.names[i]!r}'
      found.append((name, traces.results[i].doubted(plan.cause)))
  for x in traces.examples.guards.decisions.values():
    if not results.declared_for(x.argument, traces.patterns):
      found.append((name_of(x), x.fact.doubted(x.fact.error)))
  for name, cause in found:
    if cause and traces.workers.count > 1:
      names[cause.reason][name] = causes.setdefault(cause.reason, cause)
  for reason, cause in causes.items():
    verb = 'may change' if reason == Reason.UNKNOWN else 'changes'
    warnings.warn(
      f'wrap_step {verb} {_listed(list(names[reason]))}: {text_of(cause, traces.workers)}. '
      'dsgd.verify measures the difference',
      stacklevel=4,
    )
  if stale := _stale_copies(traces):
    warnings.warn(
      f'wrap_step: {_listed(stale)} will follow stale parameters, which change only with a round '
      "or a refresh: update an EMA or a target network from the optimizer's mean_model, or "
      'accept the lag',
      stacklevel=4,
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
  inputs = [
    factors.WEIGHTS if i in traces.trained else factors.Term()
    for i in range(len(jaxpr.invars))
  ]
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
    terms = factors.Terms(eqn, len(types)).run(jaxpr, inputs)
    keeps_state = eqn.outvars[len(types)] in jaxpr.outvars
    # The new parameters are the result that takes an update most plainly.
    ranked = sorted(
      (not x.is_model, x.is_changed, x.guard is not None, i)
      for i, x in enumerate(terms)
      if x.leaves
    )
    for leaf, (path, x) in enumerate(types if ranked else ()):
      holders = (i for *_, i in ranked if terms[i].leaves >> leaf & 1)
      i = next(
        (i for i in holders if jaxpr.outvars[i].aval.size >= x.size), None
      )
      term = factors.Term() if i is None else terms[i]
      if path in own and (i is None or term.is_changed):
        yield eqn, leaf, i, term
      elif keeps_state and term.guard is not None:
        yield eqn, leaf, None, term._replace(factor=1)


def _cannot_train(marker: Any, factor: float) -> bool:
  """Whether the workers go far uphill before the parameters, which go downhill, reach them.

  Short rounds and `delay=1` still train, and so do longer rounds with a factor near -1.
  """
  if factor >= 0:
    return False
  wrapped = marker.params['optimizer']
  if (kind := wrapped.kind(_types(marker))).follows_anchor:
    return kind.period >= 4 and factor > -0.2
  return wrapped.refresh >= 4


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


def _listed(names: Sequence[str]) -> str:
  more = [f'{len(names) - 2} more'] if len(names) > 3 else names[2:]
  return ' and '.join([*names[:2], *more])

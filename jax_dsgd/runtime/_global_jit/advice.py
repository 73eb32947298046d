"""Tells the user where the workers do not compute what the unwrapped step does."""

from __future__ import annotations

import collections
import itertools
import warnings
from collections.abc import Sequence

import jax

from jax_dsgd.runtime._global_jit import facts
from jax_dsgd.runtime._global_jit.facts import Cause, Fact, Reason
from jax_dsgd.runtime._global_jit.traces import Traces, operands_of

_TEXTS = {
  Reason.COUPLED: (
    'the code{at} couples examples, as a contrastive loss or a shuffle does, but each worker sees '
    'only its own 1/{count} of the batch: keep what belongs together in one example, or accept the '
    'smaller batch'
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
    "a statistic{at} is that of one worker's examples, as in batch normalization, or in "
    'the norm or clipping of a gradient: accept that, and name such a result in metrics='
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
}


def text_of(cause: Cause, count: int) -> str:
  """Returns a cause, and what the user can do."""
  at = f' at {cause.line}' if cause.line else ''
  return _TEXTS[cause.reason].format(at=at, count=count)


def of_gradient(traces: Traces, fact: Fact) -> Cause:
  """Returns why the mean of the workers' gradients of a leaf is not the unwrapped gradient."""
  cause = min([fact.cause, *traces.found])
  if cause or fact.degrees <= {0}:
    return cause
  return Cause(Reason.SUMMED if 1 in fact.degrees else Reason.SIZE)


def warn(traces: Traces) -> None:
  """Warns once of each reason, with the results that it changes."""
  names, causes = collections.defaultdict(dict), {}
  found = []
  for fact in itertools.chain(*traces.examples.gradients.values()):
    found.append(('the gradient', of_gradient(traces, fact)))
    # A user who accepts batch normalization must still learn of a summed loss.
    if 1 in fact.degrees and fact.cause.reason == Reason.STATISTIC:
      found.append(('the gradient', Cause(Reason.SUMMED)))
  for i, plan in traces.plans.items():
    if not (plan.is_declared and plan.cause.reason == Reason.STATISTIC):
      found.append(
        (f'the result {traces.whole.results.names[i]!r}', plan.cause)
      )
  for name, cause in found:
    if cause and traces.workers.count > 1:
      names[cause.reason][name] = causes.setdefault(cause.reason, cause)
  for reason, cause in causes.items():
    warnings.warn(
      f'wrap_step changes {_listed(list(names[reason]))}: {text_of(cause, traces.workers.count)}. '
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


def _stale_copies(traces: Traces) -> list[str]:
  """Returns the results that mix the parameters into another array, as an EMA does."""
  shapes = collections.Counter(
    v.aval.shape
    for eqn in traces.own_models
    if eqn.params['optimizer'].is_stale(
      jax.tree.map(lambda v: v.aval, operands_of(eqn).params)
    )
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

"""Chooses among the ways to divide a step between the workers."""

from __future__ import annotations

import contextlib
import math

from jax_dsgd.runtime._axis import WorkerAxis
from jax_dsgd.runtime._global_jit import advice, hooks
from jax_dsgd.runtime._global_jit.call import Call
from jax_dsgd.runtime._global_jit.facts import Reason
from jax_dsgd.runtime._global_jit.traces import Options, Traces


def traces_of(workers: WorkerAxis, call: Call, options: Options) -> Traces:
  """Returns the cheapest variant that is exact, or else the one that comes closest.

  At first each worker takes adjacent examples, and a `shard_map` must treat each of them alone.
  If that fails, the `shard_map` runs per device, and each worker takes a share of every part.
  """
  try:
    best = Traces(workers, call, options)
  except hooks.PerDeviceError:
    best = Traces(workers, call, options, per_device=True)
  if any(_faults(best)) and best.has_hooks and not best.per_device:
    with contextlib.suppress(ValueError):  # The first error is the clearer one.
      best = min(best, Traces(workers, call, options, True), key=_faults)
  first = best
  for parts in sorted({*first.parts, math.lcm(*first.parts)} - {1}):
    if any(_faults(best)):
      best = min(best, first.dealt(parts), key=_faults)
  return best


def _faults(traces: Traces) -> tuple[bool, bool, bool]:
  """Returns whether a variant is refused, whether for its parts, and whether it has any cause."""
  causes = [x for _, x, _ in advice.changes(traces)]
  refused = {x.reason for x in causes if not x.is_vouched}
  return bool(refused), Reason.REGROUPED in refused, bool(causes)

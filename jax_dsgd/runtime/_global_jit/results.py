"""Makes one result of those that differ between workers."""

from __future__ import annotations

import fnmatch
import math
from collections.abc import Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from jax_dsgd._internal import checks
from jax_dsgd.runtime._global_jit import axes, facts, sharing
from jax_dsgd.runtime._global_jit.facts import Cause, Fact, Reason

Metrics = str | Mapping[str, str] | None

_REDUCTIONS = ('mean', 'sum', 'max', 'min')


class Plan(NamedTuple):
  """How to make a result from the workers' rows.

  Attributes:
    how: one of the reductions, 'first' if the rows are equal, or 'join'.
    is_global: whether the rows are the global values, and not the workers' own.
    cause: why it is not the unwrapped result.
    is_declared: whether `metrics` names it.
    blocks: for 'join', how often its entries pass through all workers.
  """

  how: str
  is_global: bool
  cause: Cause
  is_declared: bool = False
  blocks: int = 1


def patterns_of(metrics: Metrics) -> dict[str, str]:
  """Returns the reduction for each pattern of names."""
  patterns = dict(metrics) if isinstance(metrics, Mapping) else {}
  if metrics is not None and not isinstance(metrics, Mapping):
    patterns = {'*': metrics}
  for reduction in patterns.values():
    checks.choice('wrap_step: metrics', reduction, _REDUCTIONS)
  return patterns


def plan(
  name: str,
  fact: Fact,
  atoms: tuple[Any, Any],
  patterns: Mapping[str, str],
  count: int,
) -> Plan:
  """Returns the plan of a result, from its variables for one worker and for the global batch."""
  own, whole = (x.aval for x in atoms)
  if (axis := axes.axis_of(*atoms, count)) == axes.IRREGULAR:
    raise ValueError(
      f'wrap_step: the result {name!r} must have at most one axis of examples, got the shape '
      f"{whole.shape}, and {own.shape} on one worker's examples"
    )
  declared = declared_for(name, patterns)
  if axis is not None:
    before = max(math.prod(own.shape[:axis]), 1)
    blocks = fact.blocks * before
    cause = fact.error
    if not fact.has_global and fact.degrees - {0}:
      cause = cause or Cause(Reason.SIZE)
    if blocks.denominator > 1 or own.size % blocks:
      cause, blocks = Cause(Reason.REGROUPED), before
    return Plan('join', True, cause, bool(declared), int(blocks))

  if declared == 'sum' and fact.bits & facts.AVERAGED:
    fact = fact.local()
  is_float = jnp.issubdtype(own.dtype, jnp.inexact)
  is_cheap = not fact.bits & facts.LARGE or own.size > sharing.LARGEST_SUM
  is_equal = count == 1 or not fact.bits & facts.UNEQUAL
  if declared in ('max', 'min'):
    return Plan(declared, False, fact.cause, True)
  # One reduction at the end is cheapest, since a sum may be inside a loop.
  is_linear = fact.bits & facts.SUM and not fact.cause
  if (
    is_linear and fact.degrees in ({0}, {1}) and (is_float or 1 in fact.degrees)
  ):
    return Plan('sum' if 1 in fact.degrees else 'mean', False, Cause())
  if count == 1 or (fact.has_global and is_cheap and (is_equal or is_float)):
    return Plan(
      'first' if is_equal else 'mean', True, fact.error, bool(declared)
    )

  if is_equal and not fact.bits & (
    facts.SUM | facts.LOST
  ):  # Such as a loss of gathered examples
    return Plan('first', False, fact.cause, bool(declared))
  is_sum = (
    fact.degrees == {1}
    and fact.bits & facts.SUM
    and not fact.bits & facts.UNSCALED
  )
  how = declared or (
    'sum' if is_sum or 1 in fact.degrees and is_linear else 'mean'
  )
  if how == 'mean' and not is_float:
    raise ValueError(
      f'wrap_step: the result {name!r} differs between workers, and with the dtype {own.dtype} it '
      f"is no mean: say what it is, as in metrics={{{name or '*'!r}: 'max'}}"
    )
  cause = fact.cause
  if fact.degrees not in ({0}, {1}, set()):
    cause = cause or Cause(Reason.STATISTIC)
  return Plan(how, False, cause, bool(declared))


def combine(
  rows: jax.Array, plan: Plan, shape: tuple[int, ...], starts: list[jax.Array]
) -> jax.Array:
  """Returns a result of this shape. A sum counts the terms `starts` only once."""
  if plan.how == 'join':
    blocks = rows.reshape(len(rows), plan.blocks, rows[0].size // plan.blocks)
    return blocks.swapaxes(0, 1).reshape(shape)
  if plan.how != 'sum':
    return getattr(rows, plan.how)(0).astype(rows.dtype)
  start = jnp.zeros_like(rows)
  for x in starts:
    start += jax.vmap(lambda x: jnp.broadcast_to(x, rows.shape[1:]))(x)
  is_first = jax.lax.broadcasted_iota(int, rows.shape, 0) == 0
  return jnp.where(is_first, rows, rows - start).sum(0).astype(rows.dtype)


def declared_for(name: str, patterns: Mapping[str, str]) -> str | None:
  """Returns the reduction of the first pattern that fits a result's name, or its end."""
  for pattern, reduction in patterns.items():
    if any(fnmatch.fnmatchcase(name, x + pattern) for x in ('', '*/')):
      return reduction
  return None

"""Makes one result of those that differ between workers."""

from __future__ import annotations

import fnmatch
from collections.abc import Mapping
from typing import Any

import jax
import jax.numpy as jnp

from jax_dsgd._internal import checks

Metrics = str | Mapping[str, str] | None

_REDUCTIONS = ('mean', 'sum', 'max', 'min')


def patterns_of(metrics: Metrics) -> dict[str, str]:
  """Returns the reduction for each pattern of names."""
  patterns = dict(metrics) if isinstance(metrics, Mapping) else {}
  if metrics is not None and not isinstance(metrics, Mapping):
    patterns = {'*': metrics}
  for reduction in patterns.values():
    checks.choice('wrap_step: metrics', reduction, _REDUCTIONS)
  return patterns


def reduction_of(name: str, dtype: Any, patterns: Mapping[str, str]) -> str:
  """Returns the reduction of the first pattern that fits a result's name, or its end."""
  for pattern, reduction in patterns.items():
    if not any(fnmatch.fnmatchcase(name, x + pattern) for x in ('', '*/')):
      continue
    if reduction == 'mean' and not jnp.issubdtype(dtype, jnp.inexact):
      raise ValueError(
        f'wrap_step: the result {name!r} has the dtype {dtype}, so it is no mean: say what it '
        f"is, as in metrics={{{name!r}: 'sum', '*': 'mean'}}"
      )
    return reduction
  raise ValueError(
    f'wrap_step: the result {name!r} differs between workers: say what it is over the batch, '
    f"with metrics='mean' or 'sum', or by name, as in metrics={{{name or '*'!r}: 'sum'}}"
  )


def reduce(
  rows: jax.Array, reduction: str, starts: list[jax.Array]
) -> jax.Array:
  """Reduces a result over the workers. A sum counts the terms `starts` only once."""
  if reduction != 'sum':
    return getattr(rows, reduction)(0).astype(rows.dtype)
  start = jnp.zeros_like(rows)
  for x in starts:
    start += jax.vmap(lambda x: jnp.broadcast_to(x, rows.shape[1:]))(x)
  is_first = jax.lax.broadcasted_iota(int, rows.shape, 0) == 0
  return jnp.where(is_first, rows, rows - start).sum(0).astype(rows.dtype)


def concatenate(
  name: str, rows: jax.Array, shape: tuple[int, ...]
) -> jax.Array:
  """Joins a result that has an axis of examples, and this shape for the global batch."""
  count, *own = rows.shape
  for axis, size in enumerate(own):
    if (*own[:axis], count * size, *own[axis + 1 :]) == shape:
      return jnp.moveaxis(rows, 0, axis).reshape(shape)
  raise ValueError(
    f'wrap_step: the result {name!r} must have at most one axis of examples, got the shape '
    f"{shape}, and {tuple(own)} on one worker's examples"
  )

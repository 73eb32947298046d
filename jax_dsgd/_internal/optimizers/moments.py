"""Converts Adam's second moment between dense training and the vote or local steps.

The vote and local steps feed the optimizer a worker's gradient, whose square is 1 to W times that
of the mean. Each direction of the conversion takes the bound that keeps the steps from growing.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import jax

from jax_dsgd._internal import leaves, membership
from jax_dsgd._internal.leaves import PyTree


def adam_states(state: PyTree) -> list[tuple[Any, Any]]:
  """Returns (path, state) for each state that has Adam's fields."""

  def is_adam(node):
    return {'count', 'mu', 'nu'} <= set(getattr(node, '_fields', ()))

  return [x for x in jax.tree.leaves_with_path(state, is_adam) if is_adam(x[1])]


def worker_sized_moments(state: PyTree) -> Iterator[tuple[str, str]]:
  """Yields the names of each second moment that is larger than the dense one, and its momentum."""
  has_other = any(
    leaves.our_fields(state, x) for x in ('disagreement', 'all_reduce')
  )
  if has_other or not membership.has_builtin_method(state):
    return
  for path, node in adam_states(state):
    for inner, _ in jax.tree.leaves_with_path(node.nu):
      nu, mu = (
        leaves.path_text((*path, jax.tree_util.GetAttrKey(x), *inner))
        for x in ('nu', 'mu')
      )
      yield nu, mu


def to_dense_size(nu: Any, momenta: Any) -> Any:
  """Divides a mean second moment by mean|m_w|^2 / |mean m_w|^2, of momenta with a row per worker.

  Momenta agree more than gradients do, so this ratio is a lower bound. NumPy's arrays work too.
  """
  xp = momenta.__array_namespace__()
  momenta = momenta.astype('float32')
  mean = momenta.mean(0, keepdims=True)
  spread, square = ((momenta - mean) ** 2).sum(), (mean**2).sum()
  workers = len(momenta)
  ratio = xp.minimum(1 + spread / (workers * square + 1e-30), workers)
  # Adamax keeps the largest magnitude in this field, and no momentum exceeds that.
  is_square = xp.abs(mean).max() > 2 * nu.max()
  return (nu / xp.where(is_square, ratio, ratio**0.5)).astype(nu.dtype)

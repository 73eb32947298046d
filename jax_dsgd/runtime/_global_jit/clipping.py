"""Measures for `verify` how much clipping shortens the workers' gradients, and the dense one."""

from __future__ import annotations

import warnings
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jax_dsgd import collectives
from jax_dsgd._internal import leaves, membership, tags
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd._internal.optimizers import introspection
from jax_dsgd.runtime._global_jit import optimizer

# The workers' share over the dense one. The estimate of `clip_by_mean_norm` stays above it.
_LEAST_RATIO = 0.7


class Clipping(NamedTuple):
  """The share of their length that gradients keep."""

  workers: float
  dense: float

  def __str__(self) -> str:
    return (
      f"the workers' gradients keep {self.workers:.0%} of their length on this batch, and the "
      f'dense gradient {self.dense:.0%}'
    )


def shares(
  wrapped: optimizer.Optimizer, operands: optimizer.Operands, mean: PyTree
) -> jax.Array:
  """Returns the fields of `Clipping`, on a worker. They are NaN where nothing shows them."""
  grads, state, params, extra = operands
  state = state.method
  if not membership.has_builtin_method(state):
    return jnp.full(2, jnp.nan, jnp.float32)
  disagreements = leaves.our_fields(state, 'disagreement')
  if wrapped.workers.inner_axes:  # The stored state has a row per shard.
    state = wrapped.method.init(operands.like)

  def share(grads, has_gain):
    values = (has_gain * x.mean() for x in disagreements)
    given = leaves.map_nodes(
      lambda x: x._replace(disagreement=next(values)),
      state,
      lambda x: leaves.has_our_field(x, 'disagreement'),
    )
    with (
      tags.is_shape_only_trace(True),
      warnings.catch_warnings(action='ignore'),
    ):
      traced = introspection.TracedOptimizer(
        wrapped.method, grads, given, params, extra
      )
    if not any(x.is_limited for x in jax.tree.leaves(traced.traits)):
      return jnp.float32(jnp.nan)
    lengths = collectives.mean(traced.lengths(), wrapped.workers.axis_name)
    return lengths[0] / lengths[1]

  # With the mean gradient on all workers, a method's optimizer does what the dense one does.
  floats = leaves.communicated(grads, params)
  mean = jax.tree.map(
    lambda x, y: y.astype(x.dtype), floats, leaves.pruned(mean, floats)
  )
  return jnp.stack([share(grads, 1), share(leaves.merge(mean, grads), 0)])


def reported(found: np.ndarray) -> Clipping | None:
  """Returns the most unequal `shares` of a step's optimizers if any clips, and may warn."""
  active = [
    Clipping(*np.minimum(x, 1).tolist())
    for x in found
    if np.isfinite(x).all() and 0 < x.min() < 0.97
  ]
  worst = min(active, key=lambda x: x.workers / x.dense, default=None)
  if worst and worst.workers < _LEAST_RATIO * worst.dense:
    warnings.warn(
      f'verify: after clipping, {worst}, which can slow SGD and underweight rare examples; clip '
      'by the global norm inside the optimizer that the method wraps',
      stacklevel=3,
    )
  return worst

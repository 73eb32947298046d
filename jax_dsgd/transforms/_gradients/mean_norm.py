"""Clips all workers by the norm of their mean gradient, without sending that gradient."""

from __future__ import annotations

from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax

from jax_dsgd import collectives, exchange, ledger
from jax_dsgd._internal import checks, leaves, sketches
from jax_dsgd.transforms._base.control import contribution_weight


class MeanNormState(NamedTuple):
  """The state of `clip_by_mean_norm`."""

  draws: jax.Array  # of the random signs, so far
  bytes_sent: jax.Array

  optimizer_fields = ()  # See `checkpoint.from_dense`


def clip_by_mean_norm(
  max_norm: float, *, axis_name: str
) -> optax.GradientTransformationExtraArgs:
  """Scales every worker's gradient by the factor with which dense training clips their mean.

      n^2 = |mean_w s_w|^2 mean_w |g_w|^2 / mean_w |s_w|^2;   g_w <- g_w min(1, max_norm / n)

  Here s_w holds 64 sums of the gradient g_w, with new random signs in every step. The estimate n is
  exact if all gradients are equal, and otherwise has an error of about 10 %. Chain it before an
  algorithm of the catalog that exchanges in every step. A worker's own norm would clip a rare
  example much more. The six methods estimate that norm themselves, for their optimizer's clipping.

  Args:
    max_norm: the threshold of dense training.
    axis_name: the name of the workers' axis.

  Returns:
    A transform. Sends 264 bytes per step in one all-reduce, for which the method must wait.
    State: counters.

  >>> tx = clip_by_mean_norm(1.0, axis_name='workers')
  >>> gradients = jnp.array([8.0, 0.0, 0.0, 0.0])
  >>> state = jax.vmap(tx.init)(gradients)
  >>> jax.vmap(tx.update, axis_name='workers')(gradients, state)[0].tolist()
  [4.0, 0.0, 0.0, 0.0]
  """
  max_norm = checks.number('clip_by_mean_norm: max_norm', max_norm, above=0)

  def init(params):
    state = MeanNormState(jnp.zeros((), jnp.int32), ledger.new_meter())
    return collectives.vary_like_any(state, params)

  def update(updates, state, params=None, **extra):
    grads = leaves.communicated(updates, params)
    collectives.require_varying(grads, axis_name, params)
    own = sketches.norm_message(grads, leaves.squared_norm(grads), state.draws)
    weight = contribution_weight(extra)
    square = sketches.square_of_mean(collectives.mean(own, axis_name, weight))
    factor = max_norm * jax.lax.rsqrt(jnp.maximum(square, max_norm**2))
    clipped = jax.tree.map(lambda x: (factor * x).astype(x.dtype), grads)
    sent = own, None if weight is None else jnp.float32(weight)
    meter = exchange.count_all_reduce(state.bytes_sent, sent, axis_name)
    return leaves.merge(clipped, updates), MeanNormState(state.draws + 1, meter)

  return optax.GradientTransformationExtraArgs(init, update)

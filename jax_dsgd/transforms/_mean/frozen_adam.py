"""Adam with a compressed momentum and a variance that is rarely updated."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax

from jax_dsgd import collectives, compressors, exchange, memories
from jax_dsgd._internal import checks, leaves
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.transforms._base.control import contribution_weight
from jax_dsgd.transforms._mean.compressed import mean_channel, mean_through


class FrozenAdamState(NamedTuple):
  """The state of `scale_by_frozen_adam`."""

  count: jax.Array  # steps, int32
  # m, equal on all workers, float32; None at leaves that are not communicated
  mu: PyTree
  nu: PyTree  # v, equal on all workers, float32
  # Of the compressed momentum; also counts the dense bytes
  exchange: exchange.ExchangeState


def scale_by_frozen_adam(
  compressor: compressors.CompressorOrPolicy,
  refresh: Callable[[jax.Array], jax.Array],
  *,
  axis_name: str,
  server: memories.Memory | None = None,
  b1: float = 0.9,
  b2: float = 0.999,
  eps: float = 1e-8,
  seed: int = 0,
) -> optax.GradientTransformationExtraArgs:
  """Rescales gradients as Adam does, with a compressed momentum between refreshes.

      refresh   g = mean_w g_w;   m' = b1 m + (1 - b1) g;   v' = b2 v + (1 - b2) g^2
      else      m_w = b1 m + (1 - b1) g_w;   m' = mean_w C(m_w + e_w);   e_w' = m_w + e_w - C(.)
      always    u = m' / (sqrt(v') + eps)

  Between refreshes v is constant, so u is linear in m, and error feedback works
  as for SGD. With `control`, means are over the active workers.

  Where v is 0, u is 0: the compression error would be divided by eps. So an entry
  does not move until a refresh has seen a gradient for it.

  Args:
    compressor: the compressor of the momentum, or a policy
      (`compressors.by_leaf`). For a leaf that the policy leaves unsent, each
      worker keeps moments of its own gradients.
    refresh: whether a step is dense, a function of the count of steps (int32,
      from 0), equal on all workers. The first step always is.
    axis_name: the workers' axis.
    server: None, or the memory with which the mean is compressed a second time,
      see `compressed_mean`.
    b1: the decay of m.
    b2: the decay of v.
    eps: added to the square root of v.
    seed: the seed of random compressors.

  Returns:
    A transform without bias correction. Sends the whole gradient on dense
    steps, else the payload.
    State: m, v and e, 12 bytes per entry, and the server's memory.

  >>> from jax_dsgd import compressors
  >>> sign = compressors.scaled_sign()
  >>> tx = scale_by_frozen_adam(sign, lambda step: step < 9, axis_name='workers', b1=0, b2=0.75)
  >>> x = jnp.full((2, 3), 4.0)
  >>> step = lambda x: tx.update(x, tx.init(x))[0]
  >>> jax.vmap(step, axis_name='workers')(x)[0].tolist()
  [2.0, 2.0, 2.0]

  Reference: Tang et al., "1-bit Adam", arXiv 2102.02888.
  """
  checks.constant('scale_by_frozen_adam: refresh', refresh, 'function')
  memory = memories.residual()
  channel = mean_channel(compressor, server, axis_name=axis_name)
  compressed = mean_through(channel, memory, axis_name=axis_name, seed=seed)

  def init(params):
    like = leaves.communicated(params)
    return FrozenAdamState(
      count=collectives.vary_like_any(jnp.zeros((), jnp.int32), params),
      mu=leaves.zeros(like),
      nu=leaves.zeros(like),
      exchange=exchange.init(params, memory=memory, channel=channel, seed=seed),
    )

  def update(updates, state, params=None, **extra):
    gradients = leaves.communicated(updates, state.mu)
    collectives.require_varying(gradients, axis_name, params)
    leaves.require_same_leaves(gradients, state.mu, 'momentum')

    def momentum_with(gradients):
      """Returns b1 m + (1 - b1) g."""
      wide = leaves.at_least_float32(gradients)
      return jax.tree.map(lambda m, g: b1 * m + (1 - b1) * g, state.mu, wide)

    # Both branches return m, v and the state of the exchange.
    old_moments = (state.mu, state.nu, state.exchange)

    def refresh_moments():
      sent = exchange.select_sent(channel, gradients)
      weight = contribution_weight(extra)
      mean = collectives.mean(sent, axis_name, weight, own_if_empty=False)
      mean = leaves.merge(mean, gradients)
      wide = leaves.at_least_float32(mean)
      nu = jax.tree.map(
        lambda v, g: b2 * v + (1 - b2) * jnp.square(g), state.nu, wide
      )
      bytes_sent = exchange.count_all_reduce(
        state.exchange.bytes_sent, sent, axis_name
      )
      result = (
        momentum_with(mean),
        nu,
        state.exchange._replace(bytes_sent=bytes_sent),
      )
      return collectives.vary_like(result, old_moments)

    def compress_momentum():
      mu, exchange_state = compressed.update(
        momentum_with(gradients), state.exchange, **extra
      )
      return collectives.vary_like((mu, state.nu, exchange_state), old_moments)

    is_dense = jnp.logical_or(refresh(state.count), state.count == 0)
    mu, nu, exchange_state = jax.lax.cond(
      is_dense, refresh_moments, compress_momentum
    )

    # `0 * m` keeps a NaN visible.
    scaled = jax.tree.map(
      lambda m, v: jnp.where(v == 0, 0 * m, m / (jnp.sqrt(v) + eps)), mu, nu
    )
    new_state = FrozenAdamState(
      count=state.count + 1, mu=mu, nu=nu, exchange=exchange_state
    )
    return leaves.merge(
      optax.tree.cast_like(scaled, gradients), updates
    ), new_state

  return optax.GradientTransformationExtraArgs(init, update)

"""Measures how much of a worker's step persistently differs from that of the others."""

from __future__ import annotations

import math
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from jax_dsgd import collectives
from jax_dsgd._internal import leaves
from jax_dsgd.transforms._methods import step_size

WINDOW = 96  # steps; long enough that a momentum forgets its noise


class DriftState(NamedTuple):
  """The state of `measure_drift`, in the place of that of its exchange."""

  client_drift: jax.Array  # 0 until two windows have passed
  window_step: jax.Array  # the exchanges in the current window
  offsets: (
    jax.Array
  )  # [2, samples]: the means of the current window and of the last one
  exchange: Any

  private = ('offsets',)  # See `membership`


def measure_drift(
  exchange: optax.GradientTransformationExtraArgs, period: int = 1
) -> optax.GradientTransformationExtraArgs:
  """Runs an exchange of steps, and records the client drift without communication.

      o_k = mean over window k of (u - exchange(u)) / rms(u);   drift = mean(o_k o_{k-1})

  The noise of two windows is independent, so the drift is the share of the squared step
  that persists. It is near 0 on IID data. It is measured on a sample of entries.
  """
  window = math.ceil(WINDOW / period)

  def init(params):
    floats = leaves.communicated(params)
    count = jax.eval_shape(step_size.sample, floats).size
    state = DriftState(
      client_drift=jnp.zeros((), jnp.float32),
      window_step=jnp.zeros((), jnp.int32),
      offsets=jnp.zeros((2, count), jnp.float32),
      exchange=(),
    )
    state = collectives.vary_like_any(state, params)
    return state._replace(exchange=exchange.init(params))

  def update(updates, state, params=None, **extra):
    result, exchange_state = exchange.update(
      updates, state.exchange, params, **extra
    )
    if not state.offsets.size:
      return result, state._replace(exchange=exchange_state)
    own = step_size.sample(leaves.communicated(updates, params))
    shared = step_size.sample(leaves.communicated(result, params))
    size = jnp.sqrt(jnp.mean(own**2))
    current, last = state.offsets
    current += (own - shared) / jnp.where(size > 0, size * window, jnp.inf)

    ends = state.window_step + 1 == window
    return result, DriftState(
      client_drift=jnp.where(
        ends, jnp.mean(current * last), state.client_drift
      ),
      window_step=jnp.where(ends, 0, state.window_step + 1),
      offsets=jnp.stack(
        [jnp.where(ends, 0, current), jnp.where(ends, current, last)]
      ),
      exchange=exchange_state,
    )

  return optax.GradientTransformationExtraArgs(init, update)

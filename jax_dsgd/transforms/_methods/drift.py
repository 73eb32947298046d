"""Measures how much of a worker's step persistently differs from that of the others."""

from __future__ import annotations

import math
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from jax_dsgd import collectives
from jax_dsgd._internal import leaves
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.transforms._methods import sampling
from jax_dsgd.transforms._methods.recipe import Recipe


class DriftState(NamedTuple):
  """The client drift, around the state of the exchange."""

  client_drift: jax.Array  # 0 until two windows have passed
  window_step: jax.Array  # the exchanges in the current window
  # [2, samples]: the means of the current window and of the last one
  offsets: jax.Array
  exchange: Any

  private = ('offsets',)  # See `membership`
  optimizer_fields = ()  # See `checkpoint.from_dense`


def init_drift(params: PyTree, recipe: Recipe) -> DriftState:
  """Returns the initial state, whose sample is as long as if no leaf were frozen."""
  floats = leaves.communicated(params)
  count = sampling.stored_length(floats, recipe)
  state = DriftState(
    client_drift=jnp.zeros((), jnp.float32),
    window_step=jnp.zeros((), jnp.int32),
    offsets=jnp.zeros((2, count), jnp.float32),
    exchange=(),
  )
  return collectives.vary_like_any(state, params)


def measure_drift(
  state: DriftState,
  sample: jax.Array,
  result: PyTree,
  period: int,
  recipe: Recipe,
) -> DriftState:
  """Records the client drift from a sample of a worker's steps, without communication.

      o_k = mean over window k of (u - exchange(u)) / rms(u);   drift = mean(o_k o_{k-1})

  The noise of two windows is independent, so the drift is the share of the squared step
  that persists. It is near 0 on IID data.
  """
  window = math.ceil(recipe.drift_window / period)
  current, last = state.offsets
  # Without a barrier, XLA computes this sample last, from a copy of the old parameters.
  own = jax.lax.optimization_barrier(sample[: current.size])
  shared = sampling.sample_entries(result, recipe)[: current.size]
  size = jnp.sqrt(jnp.mean(own**2))
  # As a learning rate falls to 0, the residual that is still being sent dwarfs the step.
  scale = jnp.maximum(size, jnp.sqrt(jnp.mean(shared**2)) / 2)
  offset = (own - shared) / jnp.where(size > 0, scale * window, jnp.inf)
  current += jnp.pad(offset, (0, current.size - own.size))

  ends = state.window_step + 1 == window
  drift = jnp.sum(current * last) / own.size
  return state._replace(
    client_drift=jnp.where(ends, drift, state.client_drift),
    window_step=jnp.where(ends, 0, state.window_step + 1),
    offsets=jnp.stack(
      [jnp.where(ends, 0, current), jnp.where(ends, current, last)]
    ),
  )

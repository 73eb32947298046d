"""Estimates the norm N of the mean gradient, by which every worker clips, without a round trip.

    S <- (1 - 1 / W) S + |g_w|^2 / W;   N^2 = k S

Each exchange sets S to the workers' mean of |g_w|^2, and measures k = |mean g|^2 / S on a few
random sums of the gradients. A worker's own norm would cut a rare example W times too much.
"""

from __future__ import annotations

from typing import NamedTuple

import jax
import jax.numpy as jnp

from jax_dsgd import collectives
from jax_dsgd._internal import leaves, sketches
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.transforms._methods.recipe import Recipe


class NormState(NamedTuple):
  """What the workers know of their gradients' norms. It stays 0 unless the optimizer clips."""

  square: jax.Array  # S; 0 before the first gradient
  share: jax.Array  # k; 0 before the first exchange

  optimizer_fields = ()  # See `checkpoint.from_dense`


def init_norms(params: PyTree) -> NormState:
  """Returns the state of workers that know nothing."""
  state = NormState(
    square=jnp.zeros((), jnp.float32), share=jnp.zeros((), jnp.float32)
  )
  return collectives.vary_like_any(state, params)


def estimate_norm(
  state: NormState, square: jax.Array, workers: int, recipe: Recipe
) -> tuple[jax.Array, NormState]:
  """Returns N, given |g_w|^2, and the state for a step without an exchange."""
  last = jnp.where(state.square > 0, state.square, square)
  mixed = last + (square - last) / workers
  share = jnp.clip(jnp.where(state.share > 0, state.share, 1), 1 / workers, 1)
  return jnp.sqrt(share * mixed), _with_square(state, mixed, recipe)


def norm_message(grads: PyTree, draw: jax.Array, recipe: Recipe) -> jax.Array:
  """Returns |g_w|^2, the squared norm of the random sums, and their positive and negative parts."""
  sums = sketches.sketch(grads, recipe.norm_sums, draw)
  squares = jnp.stack([leaves.squared_norm(grads), jnp.sum(sums**2)])
  parts = jnp.maximum(sums, 0), jnp.maximum(-sums, 0)
  return jax.lax.stop_gradient(jnp.hstack([squares, *parts]))


def update_norms(
  state: NormState,
  mean: jax.Array,
  senders: int,
  workers: int,
  steps: int,
  recipe: Recipe,
) -> NormState:
  """Returns the state after so many steps, given the mean message of some of the workers."""
  square, of_sums = mean[:2]
  positive, negative = mean[2:].reshape(2, -1)
  share = jnp.sum((positive - negative) ** 2) / of_sums
  # Neighbors show only the correlation of two workers, from which the share of all follows.
  correlation = (senders * share - 1) / (senders - 1)
  share = correlation + (1 - correlation) / workers
  weight = jnp.where(state.share > 0, 1 - recipe.norm_decay**steps, 1)
  share = jnp.maximum(state.share + weight * (share - state.share), 1e-6)
  state = state._replace(share=jnp.where(share < jnp.inf, share, state.share))
  return _with_square(state, square, recipe)


def _with_square(
  state: NormState, square: jax.Array, recipe: Recipe
) -> NormState:
  """Stores S. A spike or a NaN must not clip the gradients that follow it."""
  most = jnp.where(state.square > 0, recipe.norm_growth * state.square, jnp.inf)
  square = jnp.where(square < jnp.inf, jnp.minimum(square, most), state.square)
  return state._replace(square=square)

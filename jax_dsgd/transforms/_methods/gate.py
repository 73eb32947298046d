"""Finds the leaves whose gradients differ persistently between workers.

Each worker adds up a few random sums of a leaf's gradient over a window of steps, and subtracts the
workers' mean. On IID data, these deviations d and d' of two windows are uncorrelated:

    rho = (A - B) / (A + B),   A = mean_w |d_w + d'_w|^2,   B = mean_w |d_w - d'_w|^2

The gate of a leaf opens as the moving average of rho rises above its noise. The windows of the sums
end in turn, so that every exchange carries as many numbers.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jax_dsgd.transforms._methods.recipe import Recipe


class GateState(NamedTuple):
  """The evidence of each leaf, which is the last axis."""

  sums: jax.Array  # [sums, leaves], over their current windows
  deviations: jax.Array  # [sums, leaves], in their last windows
  squares: jax.Array  # [2, leaves]: this worker's terms of A and B
  correlations: jax.Array  # the moving average of rho

  private = ('sums', 'deviations', 'squares')  # See `membership`


def init_gate(leaf_count: int, recipe: Recipe) -> GateState:
  """Returns the state of closed gates."""
  rows = (recipe.gate_sums,), (recipe.gate_sums,), (2,), ()
  return GateState(*(jnp.zeros((*x, leaf_count), jnp.float32) for x in rows))


def count_turns(period: int, recipe: Recipe) -> int:
  """Returns the number of exchanges in a window, a power of two."""
  return max(recipe.gate_window >> (period.bit_length() - 1), 1)


def report(state: GateState, count: jax.Array, turns: int) -> list[jax.Array]:
  """Returns the positive and negative parts of the sums whose windows end, and the squares."""
  sums = state.sums.reshape(turns, -1, state.sums.shape[1])[count % turns]
  return [jnp.maximum(jnp.stack([sums, -sums]), 0), state.squares]


def update_gate(
  state: GateState,
  means: list[jax.Array],
  is_active: Any,
  count: jax.Array,
  turns: int,
  recipe: Recipe,
) -> GateState:
  """Ends these windows, given the workers' mean report."""
  (positive, negative), (alike, unlike) = means
  rho = (alike - unlike) / (alike + unlike)
  change = jnp.where(jnp.isfinite(rho), rho, 0) - state.correlations
  weight = 1 - recipe.gate_decay ** (1 / turns)

  shape = turns, *positive.shape
  sums, last = state.sums.reshape(shape), state.deviations.reshape(shape)
  turn = count % turns
  # Where the workers agree, rounding errors would pass for deviations.
  deviations = sums[turn] - (positive - negative)
  is_real = is_active & (abs(deviations) > 1e-3 * abs(sums[turn]))
  deviations = jnp.where(is_real, deviations, 0)
  both = jnp.stack([deviations + last[turn], deviations - last[turn]])
  is_turn = jnp.arange(turns)[:, None, None] == turn
  return GateState(
    sums=jnp.where(is_turn, 0, sums).reshape(state.sums.shape),
    deviations=jnp.where(is_turn, deviations[None], last).reshape(
      state.sums.shape
    ),
    squares=jnp.sum(both**2, 1),
    correlations=state.correlations + weight * change,
  )


def openings(
  state: GateState, sizes: Sequence[int], senders: int, recipe: Recipe
) -> jax.Array:
  """Returns how far each gate is open, from 0 to 1, for leaves of these sizes."""
  terms = np.clip(sizes, 1, recipe.gate_sums) * (senders - 1)
  noise = ((1 - recipe.gate_decay) / (1 + recipe.gate_decay) / terms) ** 0.5
  closed = jnp.minimum(recipe.gate_threshold * np.float32(noise), 0.5)
  return jnp.clip((state.correlations - closed) / recipe.gate_width, 0, 1)

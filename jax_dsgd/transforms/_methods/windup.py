"""Rules by which a residual forgets, so that it does not wind up.

While a step waits in a residual, the model has not moved, so the optimizer repeats the step.
Once all of it has arrived, the entry has overshot.
"""

from __future__ import annotations

from collections.abc import Callable

import jax
import jax.numpy as jnp

from jax_dsgd._internal import shards
from jax_dsgd._internal.optimizers.probes import Guess
from jax_dsgd.transforms._methods.recipe import Recipe

# From a leaf's guess, its step and its residual to what is left of the residual
Rule = Callable[[Guess, jax.Array, jax.Array], jax.Array]


def fading(fraction: float, recipe: Recipe) -> Rule:
  """Returns the rule of top-k. Muon ends at a lower loss with its whole residual."""

  def rule(guess, step, residual):
    is_muon = guess.is_muon or guess.is_matrix
    if guess.is_normalized and not is_muon and step.size >= recipe.sparse_from:
      return (1 - fraction) ** recipe.fading * residual
    return residual

  return rule


def until_reversal(recipe: Recipe) -> Rule:
  """Returns the rule of a user's quantizer, which is not rotated. SGD's overshoots would grow."""

  @shards.part_of_exchange
  def rule(guess, step, residual):
    if guess.is_normalized:
      return residual
    step = step.astype(residual.dtype)
    limit = recipe.reversal * jnp.mean(step**2)
    return jnp.where(step * residual < -limit, 0, residual)

  return rule


@shards.part_of_exchange
def after_rounding(
  share: float,
  weights: jax.Array,
  update: jax.Array,
  step: jax.Array,
  old: jax.Array,
  new: jax.Array,
) -> jax.Array:
  """Returns the new residual, with the part of this worker's noise that rounding has lost.

  An entry without a step gets noise, which later messages take back. Unless the residual knows how
  much of it has arrived, the entry takes a random walk.
  """
  info = jnp.finfo(weights.dtype)
  exact = weights.astype(jnp.float32) + update
  lost = exact - jax.lax.reduce_precision(exact, info.nexp, info.nmant)
  is_noise = 100 * jnp.abs(step) < jnp.abs(update)
  unsent = share * lost / jnp.where(is_noise, update, 1) * (old - new)
  return (new + jnp.where(is_noise, unsent, 0)).astype(new.dtype)

"""Rules by which a residual forgets, so that it does not wind up.

While a step waits in a residual, the model has not moved, so the optimizer repeats the step.
Once all of it has arrived, the entry has overshot.
"""

from __future__ import annotations

from collections.abc import Callable

import jax
import jax.numpy as jnp

from jax_dsgd._internal import shards
from jax_dsgd._internal.optimizers.introspection import LeafTraits
from jax_dsgd.transforms._methods.recipe import Recipe

# From a leaf's guess, its step and its residual to what is left of the residual
Rule = Callable[[LeafTraits, jax.Array, jax.Array], jax.Array]


def top_k_decay(fraction: float, recipe: Recipe) -> Rule:
  """Returns the rule of top-k. Muon ends at a lower loss with its whole residual."""

  def rule(leaf, step, residual):
    is_muon = leaf.is_muon or leaf.is_matrix
    if leaf.is_normalized and not is_muon and step.size >= recipe.sparse_from:
      return (1 - fraction) ** recipe.fading * residual
    return residual

  return rule


def reset_on_overshoot(recipe: Recipe) -> Rule:
  """Returns the rule of a user's quantizer, which is not rotated. SGD's overshoots would grow."""

  @shards.part_of_exchange
  def rule(leaf, step, residual):
    if leaf.is_normalized:
      return residual
    step = step.astype(residual.dtype)
    limit = recipe.reversal * jnp.mean(step**2)
    return jnp.where(step * residual < -limit, 0, residual)

  return rule

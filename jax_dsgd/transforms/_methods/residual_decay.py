"""Rules by which a residual decays, so that it does not wind up.

While a step waits in a residual, the model has not moved, so the optimizer repeats the step.
Once all these steps have arrived, the entry has overshot.
"""

from __future__ import annotations

from collections.abc import Callable

import jax
import jax.numpy as jnp

from jax_dsgd._internal import shards
from jax_dsgd._internal.optimizers.introspection import LeafTraits
from jax_dsgd.transforms._methods.recipe import Recipe

# From a leaf's traits, its step and its residual to what is left of the residual
Rule = Callable[[LeafTraits, jax.Array, jax.Array], jax.Array]


def top_k_decay(fraction: float, recipe: Recipe) -> Rule:
  """Returns e <- (1 - fraction)^3 e for large normalized leaves. Muon does better without it."""

  def rule(leaf, step, residual):
    is_muon = leaf.is_muon or leaf.is_matrix
    if leaf.is_normalized and not is_muon and step.size >= recipe.sparse_from:
      return (1 - fraction) ** recipe.top_k_decay * residual
    return residual

  return rule


def reset_on_overshoot(recipe: Recipe) -> Rule:
  """Returns e <- 0 where e u < -50 mean(u^2), for SGD with a user's unrotated quantizer."""

  @shards.part_of_exchange
  def rule(leaf, step, residual):
    if leaf.is_normalized:
      return residual
    step = step.astype(residual.dtype)
    limit = recipe.overshoot_limit * jnp.mean(step**2)
    return jnp.where(step * residual < -limit, 0, residual)

  return rule

"""The rules of a dual variable h, which `correct_bias` and the six methods share."""

from __future__ import annotations

from typing import Any

import jax
import jax.numpy as jnp

from jax_dsgd import collectives
from jax_dsgd._internal import buffers, leaves
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd._internal.optimizers.introspection import LeafTraits

# The growth in one exchange, or the size over the gradient's, at which a dual variable is cleared
UPSET = 4.0
# The divisor, over the leaf's rms gradient, below which an entry's dual variable is scaled down
_LEAST_DIVISOR = 0.3


def corrected(
  leaf: LeafTraits,
  g: jax.Array,
  h: jax.Array,
  divisor: Any,
  momentum: Any,
  norm: jax.Array,
  is_noisy: bool,
) -> jax.Array:
  """Returns g + h. An entry with a tiny gradient gets less of h, whose noise it would normalize."""
  if is_sign_like(leaf):
    is_unmet = (g == buffers.ZERO) & (
      momentum is None or momentum == buffers.ZERO
    )
    h = jnp.where(is_unmet, buffers.ZERO, h)  # See `followed`.
  if divisor is not None:
    least = _LEAST_DIVISOR * norm / max(g.size, 1) ** 0.5
    share = jnp.fmin(divisor / least, 1) * (least > 0)
    # Strong noise would sustain the divisor, unless h shrinks faster than the divisor does.
    h *= jax.lax.stop_gradient(share**2 if is_noisy else share)
  return (g + h).astype(g.dtype)


def followed(
  traits: PyTree,
  steps: PyTree,
  momenta: PyTree,
  dual: PyTree,
  scales: jax.Array,
) -> PyTree:
  """Adds -h / s to the step wherever a sign-like optimizer has met no gradient, and so got no h.

  This worker thus follows those that train the entry. If none does, the terms cancel on average.
  """

  def follow(leaf, u, momentum, h, s):
    if not is_sign_like(leaf):
      return u
    linear = (-h / jnp.where(s > 0, s, jnp.inf)).astype(u.dtype)
    is_unmet = (u if momentum is None else momentum) == buffers.ZERO
    return jnp.where(is_unmet & (s > 0), u + linear, u)

  own = leaves.pruned(steps, traits)
  found = jax.tree.map(
    follow, traits, own, momenta, dual, by_leaf(scales, dual)
  )
  return leaves.merge(found, steps)


def is_sign_like(leaf: LeafTraits) -> bool:
  """Whether steps are normalized without a second moment, as those of Lion and Muon are."""
  return bool(leaf.is_normalized and not (leaf.is_divided or leaf.is_frozen))


def new_scales(
  norms: jax.Array, step_squares: jax.Array, last: jax.Array
) -> jax.Array:
  """Returns norm / |u|. A spike at most doubles the last scale, which stays without a step."""
  most = jnp.where(last > 0, 2 * last, jnp.inf)
  scales = jnp.minimum(norms * jax.lax.rsqrt(step_squares), most)
  return jnp.where((step_squares > 0) & (scales > 0), scales, last)


def is_idle(dual_squares: jax.Array, gradient_squares: jax.Array) -> jax.Array:
  """Whether a dual variable outweighs the gradient that it should cancel."""
  return dual_squares >= UPSET**2 * gradient_squares


@jax.jit
def moved(
  h: jax.Array,
  factors: jax.Array,
  u: jax.Array,
  v: jax.Array,
  old: Any = 0,
  new: Any = 0,
) -> jax.Array:
  """Returns a leaf's new h in one call. A site would compute its parts early, and store them."""
  if h.size < 2**16:
    # XLA would fuse a short leaf with the gain's sample, which then waits for the exchange.
    h, u, v, old, new = jax.lax.optimization_barrier((h, u, v, old, new))
  keep, rate = factors
  difference = u.astype(h.dtype) - (new - old) - v
  # A factor of 0 also removes a NaN.
  return jnp.where(keep > 0, keep * h, buffers.ZERO) + jnp.where(
    rate > 0, rate * difference, buffers.ZERO
  )


def by_leaf(values: Any, like: PyTree) -> PyTree:
  """Returns a tree with one row of `values` for each leaf."""
  return jax.tree.unflatten(jax.tree.structure(like), list(values))


def is_invalid(state: Any, axis_name: str) -> jax.Array:
  """Whether the state is not this worker's, as after a resume from one row."""
  owner = state.row_owner
  return (owner != 0) & (owner != collectives.worker_index(axis_name) + 1)

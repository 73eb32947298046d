"""Combines the gradients of several losses, in order of priority."""

from __future__ import annotations

import jax
import jax.numpy as jnp
import optax

from jax_dsgd._internal import leaves
from jax_dsgd._internal.leaves import PyTree

# A remainder below this fraction of the gradient is rounding error, and its
# direction means nothing. Two passes in float32 leave about 1e-7.
_ROUNDING = 1e-6


def orthogonalize() -> optax.GradientTransformation:
  """Sums the gradients of several losses, each made orthogonal to those before it.

      h_i = g_i - sum_{j < i} (<g_i, h_j> / |h_j|^2) h_j;   u = sum_i h_i

  This is done for each leaf. Its leading axis holds `g_1, ..., g_n`, the most
  important loss first, as `jax.jacrev(losses)(params)` returns them. In each
  leaf `<u, g_1> = |g_1|^2`: to first order the first loss decreases as if it
  were alone, while the plain sum may increase it. For one loss, or for
  orthogonal gradients, the result is the plain sum.

  The projection does not commute with the mean over workers. To follow the
  paper, project the mean gradients, on all workers alike; the means of all n
  losses are sent together: `optax.chain(mean_over(axis_name), orthogonalize(),
  optax.sgd(learning_rate))`.

  Returns:
    A transform from leaves `[n, ...]` to leaves `[...]` of the same dtype. It
    computes in float32, for gradients of any scale. Gradients that are zero or
    repeat earlier ones add nothing. Integer and boolean leaves return their
    first row. No state. Sends nothing.

  Raises:
    ValueError: a leaf whose leading axis differs from that of the others (when
      first called).

  >>> tx = orthogonalize()
  >>> gradients = jnp.array([[1.0, 0.0], [-3.0, 2.0]])  # the second would undo the first
  >>> tx.update(gradients, tx.init(jnp.zeros(2)))[0].tolist()
  [1.0, 2.0]

  Reference: Wan, Hoffmann, Lu, Maire, "Orthogonalized SGD and Nested
    Architectures for Anytime Neural Networks", arXiv 2008.06635.
  """

  def update(updates, params=None):
    _require_equal_counts(updates)
    return jax.tree.map(_sum_of_orthogonal, updates)

  return optax.stateless(update)


def _sum_of_orthogonal(gradients: jax.Array) -> jax.Array:
  """Returns the sum of the orthogonalized rows of a leaf [n, ...]."""
  if not leaves.is_communicated(gradients):
    return gradients[0]
  wide = jnp.asarray(gradients, jnp.promote_types(gradients.dtype, jnp.float32))
  directions: list[jax.Array] = []
  total = jnp.zeros_like(wide[0])
  for g in wide:
    # Gram-Schmidt in two passes: after one, nearly parallel gradients are far
    # from orthogonal.
    h = g
    for q in directions * 2:
      h = h - jnp.vdot(q, h, precision='highest') * q
    is_significant = jnp.max(jnp.abs(h)) > _ROUNDING * jnp.max(jnp.abs(g))
    h = jnp.where(is_significant, h, jnp.zeros_like(h))
    directions.append(_unit(h))
    total = total + h
  return total.astype(gradients.dtype)


def _unit(h: jax.Array) -> jax.Array:
  """Returns h / |h|, or zero if h is zero."""
  # Scale before squaring, because the square of 1e-30 is not a float32.
  largest = jnp.max(jnp.abs(h))
  scaled = h / jnp.where(largest > 0, largest, 1).astype(h.dtype)
  norm = jnp.sqrt(jnp.sum(jnp.abs(scaled) ** 2))
  return scaled / jnp.where(norm > 0, norm, 1).astype(h.dtype)


def _require_equal_counts(updates: PyTree) -> None:
  """Refuses leaves that do not have one row per loss, the same number in every leaf."""
  count = None
  for path, leaf in jax.tree_util.tree_leaves_with_path(updates):
    rows = leaf.shape[0] if leaf.ndim else None
    if count is None:
      count = rows
    if not rows or rows != count:
      raise ValueError(
        f'orthogonalize: leaf {leaves.leaf_name(path)!r} must have one row per loss, like the '
        f'first leaf with {count}, got shape {leaf.shape}'
      )

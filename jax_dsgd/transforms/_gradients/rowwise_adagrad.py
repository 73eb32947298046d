"""Row-wise AdaGrad, whose second moment is scaled where it is used."""

from __future__ import annotations

from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax

from jax_dsgd import collectives
from jax_dsgd._internal import checks, leaves
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.transforms._base import sparse


class RowwiseAdagradState(NamedTuple):
  """The state of `scale_by_rowwise_adagrad`.

  Attributes:
    sum_of_squares: v, at least float32, one number per row and not scaled; None
      at leaves that are not communicated.
  """

  sum_of_squares: PyTree


def scale_by_rowwise_adagrad(
  *, moment_scale: float = 1.0, eps: float = 1e-16
) -> optax.GradientTransformation:
  """Rescales each row by AdaGrad, with one second moment per row.

      v_r <- v_r + mean_d(g_rd^2)
      u_r = g_r / sqrt(v_r / moment_scale + eps)

  Use it for embedding tables, where a moment per entry would double the memory.
  If M groups train copies of a table on an M-th of the batch each, their
  gradients are noisier, v grows up to M times faster, and steps become too
  small. `moment_scale=M` restores them. The stored v is not scaled, so it keeps
  its meaning if M changes. With 1 this is ordinary row-wise AdaGrad, bit for
  bit.

  M is the paper's practical advice, and right where noise dominates the
  gradients. Where their mean does, v does not grow faster, and M makes steps too
  large. (The paper also has a rule for the range of the scale, which we have
  not checked.)

  Args:
    moment_scale: what v is divided by, > 0: the number of groups.
    eps: added inside the root, as in the paper, > 0. (FBGEMM adds it outside.)
      Gradients below its root are not rescaled in full.

  Returns:
    A transform. A row is the last axis of a leaf; each entry of a vector is a
    row of its own, so vectors and scalars get ordinary AdaGrad. Of a
    `SparseRows` it touches only the given rows. Sends nothing. State: v, 4 bytes
    per row.

  Raises:
    ValueError: a scale or an eps that is not > 0.

  >>> tx = scale_by_rowwise_adagrad(moment_scale=4.0)
  >>> gradients = jnp.array([[4.0, -4.0], [0.0, 0.0]])  # the second row was not looked up
  >>> updates, state = tx.update(gradients, tx.init(jnp.zeros((2, 2))))
  >>> updates.tolist(), state.sum_of_squares.tolist()
  ([[2.0, -2.0], [0.0, 0.0]], [16.0, 0.0])

  Reference: Zhang et al., "Two-dimensional Sparse Parallelism for Large Scale
    Deep Learning Recommendation Model Training", arXiv 2508.03854.
  """
  moment_scale = checks.number(
    'scale_by_rowwise_adagrad: moment_scale', moment_scale, above=0
  )
  eps = checks.number('scale_by_rowwise_adagrad: eps', eps, above=0)

  def init(params):
    moments = jax.tree.map(_mean_square, leaves.communicated(params))
    zeros = jax.tree.map(jnp.zeros_like, moments)
    return RowwiseAdagradState(collectives.vary_like(zeros, moments))

  def update(updates, state, params=None):
    gradients = leaves.communicated(updates, state.sum_of_squares)

    def accumulate(v, g):
      """Returns the new moments of the rows that g has."""
      if sparse.is_sparse(g):
        return v.at[g.indices].get(mode='clip') + _mean_square(g.values)
      return v + _mean_square(g)

    def store(v, g, new):
      if sparse.is_sparse(g):
        return v.at[g.indices].set(new, mode='drop', unique_indices=True)
      return new

    def rescale(g, v):
      root = jnp.sqrt(v / moment_scale + eps)
      root = root[..., None] if g.ndim > 1 else root
      return (g / root).astype(g.dtype)

    moments = jax.tree.map(accumulate, state.sum_of_squares, gradients)
    values = jax.tree.map(rescale, sparse.values_of(gradients), moments)
    scaled = sparse.with_values(gradients, values)
    sum_of_squares = jax.tree.map(
      store, state.sum_of_squares, gradients, moments
    )
    return leaves.merge(scaled, updates), RowwiseAdagradState(sum_of_squares)

  return optax.GradientTransformation(init, update)


def _mean_square(x: jax.Array) -> jax.Array:
  """Returns the mean of the squares of each row, in float32 or wider."""
  squares = jnp.square(jnp.abs(leaves.at_least_float32(x)))
  return jnp.mean(squares, axis=-1) if x.ndim > 1 else squares

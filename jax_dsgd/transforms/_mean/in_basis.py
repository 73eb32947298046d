"""Runs a transform on the coefficients of updates in another basis."""

from __future__ import annotations

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jax_dsgd import checks, leaves


def in_basis(
  inner: optax.GradientTransformation, basis: np.ndarray
) -> optax.GradientTransformationExtraArgs:
  """Runs a transform on the coefficients of each tile of a leaf.

      U' = B^T inner(B U B^T) B        for each t x t tile U of a matrix

  Use it around a sparse mean: all entries of a tile then move, though few
  coefficients are sent. Vectors are cut into parts of t entries, u' = B^T
  inner(B u). The last two axes of larger leaves are those of matrices. A leaf
  that tiles do not divide is padded with zeros.

  Args:
    inner: the transform. Its leaves are vectors, with t^2 coefficients per tile
      of a matrix, one tile after the other.
    basis: B, an orthonormal matrix [t, t], such as `cosine_basis(64)`.

  Returns:
    A transform. Sends what inner sends, and has its state.

  Raises:
    ValueError: a basis that is not square and orthonormal.

  >>> tx = in_basis(optax.scale(2.0), cosine_basis(4))
  >>> updates = jnp.arange(1.0, 7.0).reshape(2, 3)
  >>> updates, _ = tx.update(updates, tx.init(updates))
  >>> print(updates.round(4))
  [[ 2.  4.  6.]
   [ 8. 10. 12.]]

  Reference: Peng, Quesnelle, Kingma, "DeMo: Decoupled Momentum Optimization",
    arXiv 2411.19870.
  """
  checks.constant('in_basis: basis', basis, 'array')
  basis = np.asarray(basis, np.float32)
  if (
    basis.ndim != 2
    or basis.shape[0] != basis.shape[1]
    or not np.allclose(basis @ basis.T, np.eye(len(basis)), atol=1e-4)
  ):
    raise ValueError(
      'in_basis: basis must be an orthonormal matrix, got an array of shape '
      f'{basis.shape}'
    )
  inner = optax.with_extra_args_support(
    checks.transform('in_basis: inner', inner)
  )

  def coefficients(tree, like=None):
    sent = leaves.communicated(tree, like)
    return leaves.merge(jax.tree.map(lambda x: _analyze(x, basis), sent), tree)

  def init(params):
    return inner.init(coefficients(params))

  def update(updates, state, params=None, **extra):
    transformed, state = inner.update(
      coefficients(updates, params),
      state,
      None if params is None else coefficients(params),
      **extra,
    )
    sent = leaves.communicated(updates, params)
    restored = jax.tree.map(
      lambda c, x: None if x is None else _synthesize(c, x, basis),
      transformed,
      sent,
    )
    return leaves.merge(restored, updates), state

  return optax.GradientTransformationExtraArgs(init, update)


def cosine_basis(size: int) -> np.ndarray:
  """Returns the matrix of the orthonormal discrete cosine transform, [size, size].

  >>> print(cosine_basis(2).round(3))
  [[ 0.707  0.707]
   [ 0.707 -0.707]]
  """
  k, i = np.indices((size, size))
  matrix = np.sqrt(2 / size) * np.cos(np.pi * k * (2 * i + 1) / (2 * size))
  matrix[0] /= np.sqrt(2)
  return matrix.astype(np.float32)


def _analyze(x: jax.Array, basis: np.ndarray) -> jax.Array:
  """Returns the coefficients of all tiles of a leaf in one vector."""
  x = x.astype(jnp.promote_types(x.dtype, jnp.float32))
  if x.ndim < 2:
    return jnp.einsum('ij,nj->ni', basis, _tiles(x, len(basis))).reshape(-1)
  tiles = _tiles(x, len(basis))
  return jnp.einsum('ij,nrjcl,kl->nrcik', basis, tiles, basis).reshape(-1)


def _synthesize(
  coefficients: jax.Array, like: jax.Array, basis: np.ndarray
) -> jax.Array:
  """Returns the leaf with these coefficients."""
  size = len(basis)
  if like.ndim < 2:
    parts = jnp.einsum('ij,ni->nj', basis, coefficients.reshape(-1, size))
    return parts.reshape(-1)[: like.size].reshape(like.shape).astype(like.dtype)
  rows, columns = like.shape[-2:]
  tiles = coefficients.reshape(
    -1, -(-rows // size), -(-columns // size), size, size
  )
  whole = jnp.einsum('ij,nrcik,kl->nrjcl', basis, tiles, basis)
  whole = whole.reshape(len(whole), whole.shape[1] * size, -1)
  return whole[:, :rows, :columns].reshape(like.shape).astype(like.dtype)


def _tiles(x: jax.Array, size: int) -> jax.Array:
  """Pads a leaf, and cuts vectors into [n, size], and others into [n, r, size, c, size]."""
  if x.ndim < 2:
    return jnp.pad(x.reshape(-1), (0, -x.size % size)).reshape(-1, size)
  rows, columns = x.shape[-2:]
  x = x.reshape(-1, rows, columns)
  x = jnp.pad(x, ((0, 0), (0, -rows % size), (0, -columns % size)))
  return x.reshape(len(x), -(-rows // size), size, -(-columns // size), size)

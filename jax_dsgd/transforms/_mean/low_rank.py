"""The mean of low-rank factors: PowerSGD."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import optax

from jax_dsgd import (
  checks,
  collectives,
  costs,
  exchange,
  leaves,
  ledger,
  memories,
)
from jax_dsgd.transforms._mean.compressed import mean_through

Rank = int | Callable[[str, jax.ShapeDtypeStruct], int]


def low_rank_mean(
  rank: Rank, *, axis_name: str, memory: memories.Memory, seed: int = 0
) -> optax.GradientTransformationExtraArgs:
  """Replaces updates by a low-rank approximation of their mean over workers.

  Each leaf is a matrix M [n, m], with all axes but the last as rows. Q [m,
  rank] is that of the previous step:

      P = orthonormalize(mean_w M_w Q);   Q' = mean_w M_w^T P;   u' = P Q'^T

  For a given Q this is linear in the gradients, so it does not matter how a
  batch is split over workers. Vectors are sent whole, and so are matrices with
  `rank (n + m) >= n m`.

  Args:
    rank: the number of columns of P and Q, or a function from a leaf's path and
      shape to it, where 0 sends the leaf whole.
    axis_name: the workers' axis.
    memory: `memories.residual()`, as in the paper, or another one. Its `own` is
      `P (M_w^T P)^T`: a worker keeps what the subspace misses of its own
      gradient. The paper's code keeps what the mean misses; the average over
      workers is the same.
    seed: the seed of the first Q.

  Returns:
    A transform. Sends `4 rank (n + m)` bytes per matrix, and vectors whole, in
    two consecutive all-reduces. State: Q, `4 rank m` bytes per matrix, and that
    of the memory.

  Raises:
    ValueError: a rank that is not an integer >= 1, a complex leaf, a tree that
      changed between calls.

  >>> from jax_dsgd import memories
  >>> tx = low_rank_mean(1, axis_name='workers', memory=memories.none())
  >>> ones = jnp.ones((2, 4, 4))
  >>> updates, _ = jax.vmap(tx.update, axis_name='workers')(ones, jax.vmap(tx.init)(ones))
  >>> bool(jnp.allclose(updates, 1.0))
  True

  Reference: Vogels, Karimireddy, Jaggi, "PowerSGD: Practical Low-Rank Gradient
    Compression for Distributed Optimization", arXiv 1905.13727.
  """
  if not callable(rank):
    checks.integer('low_rank_mean: rank', rank)

  rank_of = functools.partial(_rank_of_leaf, rank)

  def init(like):
    """Returns a random Q for every matrix; None for leaves that are sent whole."""
    arrays, structure = jax.tree.flatten(like)
    ranks = jax.tree.leaves(jax.tree_util.tree_map_with_path(rank_of, like))
    keys = jax.random.split(jax.random.key(seed), max(len(arrays), 1))
    factors = []
    for i, x in enumerate(arrays):
      _, m = _matrix_shape(x)
      factors.append(
        jax.random.normal(keys[i], (m, ranks[i]), jnp.float32)
        if ranks[i]
        else None
      )
    return collectives.vary_like_any(
      jax.tree.unflatten(structure, factors), like
    )

  def send(tree, state, key, time):
    # Split the tree: None stands for the leaves of the other part.
    matrices = jax.tree_util.tree_map_with_path(
      lambda path, x: _as_matrix(x) if rank_of(path, x) else None, tree
    )
    whole = jax.tree.map(lambda x, m: x if m is None else None, tree, matrices)

    # P = orthonormalize(mean_w M_w Q), beside the mean of the leaves that are
    # sent whole.
    left = jax.tree.map(jnp.matmul, matrices, state)
    left, mean_whole = collectives.mean_of_payloads((left, whole), axis_name)
    left = jax.tree.map(orthonormalize, left)

    # Q' = mean_w M_w^T P.
    own_right = jax.tree.map(lambda m, p: m.T @ p, matrices, left)
    right = collectives.mean_of_payloads(own_right, axis_name)

    def approximate(right, whole):
      """Returns P Q^T for matrices, and the other leaves as they are."""
      products = jax.tree.map(lambda p, q: p @ q.T, left, right)
      return jax.tree.map(
        lambda x, y: y.reshape(x.shape), tree, leaves.merge(products, whole)
      )

    workers = collectives.worker_count(axis_name)
    nbytes = ledger.payload_bytes((left, own_right, whole))
    return exchange.Delivery(
      own=approximate(own_right, whole),
      received=approximate(right, mean_whole),
      state=right,
      nbytes=nbytes if workers > 1 else 0,
      on_link=costs.link_bytes('all-reduce', nbytes, workers),
    )

  return mean_through(
    exchange.Channel(init, send), memory, axis_name=axis_name, seed=seed
  )


def _rank_of_leaf(rank: Rank, path: Any, x: jax.Array) -> int:
  """Returns the rank of a leaf's factors; 0 if the leaf is sent whole."""
  if callable(rank):
    leaf_rank = rank(leaves.leaf_name(path), leaves.shape_of(x))
    rank = checks.integer('low_rank_mean: rank', leaf_rank, at_least=0)
  n, m = _matrix_shape(x)
  return rank if rank * (n + m) < n * m else 0


def _as_matrix(x: jax.Array) -> jax.Array:
  return x.astype(jnp.float32).reshape(_matrix_shape(x))


def _matrix_shape(x: jax.Array) -> tuple[int, int]:
  """Returns the shape of a leaf as a matrix: all axes but the last are rows."""
  return (x.size // x.shape[-1], x.shape[-1]) if x.ndim > 1 else (x.size, 1)


def orthonormalize(p: jax.Array) -> jax.Array:
  """Returns an orthonormal basis of the columns, at any scale; zero columns get some direction.

  Leading axes are a stack of matrices.
  """
  largest = jnp.max(jnp.abs(p), axis=(-2, -1), keepdims=True)
  return jnp.linalg.qr(p / jnp.where(largest > 0, largest, 1))[0]

"""Means of momenta with orthonormalized updates: the cores of Dion and Dion2."""

from __future__ import annotations

import functools
import math

import jax
import jax.numpy as jnp
import optax

from jax_dsgd import (
  checks,
  collectives,
  compressors,
  costs,
  exchange,
  leaves,
  ledger,
  memories,
)
from jax_dsgd.transforms._mean.compressed import mean_through, refuse_reference
from jax_dsgd.transforms._mean.low_rank import Rank, orthonormalize

# A column of R below this part of the longest one is the rounding error of
# products in float32, and its direction means nothing. Accelerators round more,
# unless `jax.default_matmul_precision` forbids it.
_ROUNDING = 1e-5


def orthonormal_low_rank_mean(
  rank: Rank, *, axis_name: str, memory: memories.Memory, seed: int = 0
) -> optax.GradientTransformationExtraArgs:
  """Replaces updates by orthonormalized low-rank factors of their mean over workers.

  Each leaf is a matrix M [n, m], or a stack of them [..., n, m]. Q [m, rank] is
  that of the previous step:

      P = orthonormalize(mean_w M_w Q);   R = mean_w M_w^T P
      Q' = R with columns of length 1;   u' = P Q'^T

  For a given Q both means are linear in M, so the updates are those of one worker
  that has the mean of all M. Unlike those of `low_rank_mean`, they do not depend
  on the scale of M.

  Args:
    rank: the number of columns of P and Q, or a function from a leaf's path and
      shape to it; at most the smaller side of M.
    axis_name: the workers' axis.
    memory: `memories.residual(keep=0.95)` makes M a momentum, as in Dion.
    seed: the seed of the first Q.

  Returns:
    A transform. Sends `4 rank (n + m)` bytes per matrix in two consecutive
    all-reduces. A matrix that is not larger than its factors is sent whole, in
    `4 n m` bytes, with the same result. A vector is a matrix of one column.
    State: Q, `4 rank m` bytes per matrix, and that of the memory.

  Raises:
    ValueError: a rank that is not an integer >= 1, a reference memory, a complex
      leaf, a tree that changed between calls.

  >>> tx = orthonormal_low_rank_mean(1, axis_name='workers', memory=memories.none())
  >>> ones = jnp.ones((2, 4, 4))
  >>> updates, _ = jax.vmap(tx.update, axis_name='workers')(ones, jax.vmap(tx.init)(ones))
  >>> bool(jnp.allclose(updates, 0.25))  # a matrix of norm 1
  True

  Reference: Ahn et al., "Dion: Distributed Orthonormalized Updates", arXiv
    2504.05295.
  """
  refuse_reference('orthonormal_low_rank_mean', memory)
  if not callable(rank):
    checks.integer('orthonormal_low_rank_mean: rank', rank)

  def rank_of(path, x):
    """Returns the rank of a leaf's factors."""
    leaf_rank = (
      rank(leaves.leaf_name(path), leaves.shape_of(x))
      if callable(rank)
      else rank
    )
    largest = min(_matrix_shape(x)[-2:])
    return min(
      checks.integer('orthonormal_low_rank_mean: rank', leaf_rank), largest
    )

  def init(like):
    """Returns a random Q for every matrix."""

    def random_factor(path, x, key):
      *stack, _, m = _matrix_shape(x)
      return jax.random.normal(key, (*stack, m, rank_of(path, x)), jnp.float32)

    keys = optax.tree.split_key_like(jax.random.key(seed), like)
    factors = jax.tree_util.tree_map_with_path(random_factor, like, keys)
    return collectives.vary_like_any(factors, like)

  def send(tree, state, key, time):
    matrices = jax.tree.map(_as_matrices, tree)
    is_whole = jax.tree.map(_is_sent_whole, matrices, state)

    # P = orthonormalize(mean_w M_w Q). Of small matrices mean_w M_w is sent.
    message = jax.tree.map(
      lambda m, q, whole: m if whole else m @ q, matrices, state, is_whole
    )
    mean = collectives.mean_of_payloads(message, axis_name)
    left = jax.tree.map(
      lambda x, q, whole: orthonormalize(x @ q if whole else x),
      mean,
      state,
      is_whole,
    )

    # R = mean_w M_w^T P. Of small matrices all workers know the mean already.
    own_right = jax.tree.map(lambda m, p: m.mT @ p, matrices, left)
    second_message = jax.tree.map(
      lambda r, whole: None if whole else r, own_right, is_whole
    )
    known = jax.tree.map(
      lambda x, p, whole: x.mT @ p if whole else None, mean, left, is_whole
    )
    right = leaves.merge(
      collectives.mean_of_payloads(second_message, axis_name), known
    )
    directions = jax.tree.map(_with_unit_columns, right)

    def multiply(right):
      """Returns P times the transposed right factor, in the shapes of the leaves."""
      return jax.tree.map(
        lambda p, q, x: (p @ q.mT).reshape(x.shape), left, right, tree
      )

    workers = collectives.worker_count(axis_name)
    nbytes = ledger.payload_bytes((message, second_message))
    return exchange.Delivery(
      own=multiply(own_right),
      received=multiply(directions),
      state=directions,
      nbytes=nbytes if workers > 1 else 0,
      on_link=costs.link_bytes('all-reduce', nbytes, workers),
    )

  # Updates do not depend on the scale of the mean. So zeros of workers that are
  # not active do no harm, and nothing must make up for them.
  channel = exchange.Channel(init, send, counts_senders=True)
  return mean_through(channel, memory, axis_name=axis_name, seed=seed)


def orthonormal_rows_mean(
  fraction: float, *, axis_name: str, memory: memories.Memory
) -> optax.GradientTransformationExtraArgs:
  """Replaces updates by the orthonormalized mean of their largest rows; the others become 0.

  Each leaf is a matrix M, or a stack of them [..., n, m]:

      S = the rows i with the largest mean_w |M_w,i|_1
      u'_S = orthonormalize(mean_w M_w,S);   u' = 0 in the other rows

  If M has more rows than columns, or as many, columns take the place of rows.
  Newton-Schulz iterations (`optax.contrib.scale_by_muon`) orthonormalize: most
  singular values become 0.7 to 1.2.

  Args:
    fraction: the part of the rows that is sent, rounded up.
    axis_name: the workers' axis.
    memory: `memories.residual(keep=0.95)` makes M a momentum, as in Dion2.

  Returns:
    A transform. All-reduces 4 bytes per row of M. Then it sends the chosen rows
    in bfloat16 to the workers that average them, which send the mean back: on a
    link as much as an all-reduce in bfloat16, but summed in float32. A vector is
    a matrix of one row, which is always sent. State: that of the memory.

  Raises:
    ValueError: a fraction outside (0, 1], a reference memory, a complex leaf, a
      tree that changed between calls.

  >>> tx = orthonormal_rows_mean(0.5, axis_name='workers', memory=memories.none())
  >>> x = jnp.array([[[1.0, 2.0, 0.0], [0.0, 4.0, 3.0]]] * 2)  # two equal workers
  >>> updates, _ = jax.vmap(tx.update, axis_name='workers')(x, jax.vmap(tx.init)(x))
  >>> print(updates[0].round(1))  # a row of length 0.7
  [[0.  0.  0. ]
   [0.  0.6 0.4]]

  Reference: Ahn, Amsel, Langford, "Dion2: A Simple Method to Shrink Matrix in
    Muon", arXiv 2512.16928.
  """
  refuse_reference('orthonormal_rows_mean', memory)
  fraction = checks.number(
    'orthonormal_rows_mean: fraction',
    fraction,
    above=0,
    at_most=1,
    static=True,
  )

  def choose(norms):
    """Returns the indices of the largest norms, [..., k]."""
    k = math.ceil(fraction * norms.shape[-1])
    return jax.lax.top_k(norms, k)[1]

  def send(tree, state, key, time):
    # All workers choose the same rows, by the mean of their 1-norms.
    matrices = jax.tree.map(_with_few_rows, tree)
    norms = jax.tree.map(lambda m: jnp.sum(jnp.abs(m), axis=-1), matrices)
    mean_norms = collectives.mean_of_payloads(norms, axis_name)
    chosen = jax.tree.map(choose, mean_norms)

    # Average these rows, in half precision. A worker alone sends nothing.
    workers = collectives.worker_count(axis_name)
    narrow = compressors.cast('bfloat16')
    mean_of_rows = exchange.two_phase_mean_channel(
      narrow if workers > 1 else compressors.identity(),
      axis_name=axis_name,
      server=memories.none(),
    )
    rows = jax.tree.map(_rows_at, matrices, chosen)
    delivery = mean_of_rows.send(rows, mean_of_rows.init(rows), key, time)
    directions = jax.tree.map(_newton_schulz, delivery.received)

    nbytes = ledger.payload_bytes(norms) if workers > 1 else 0
    norms_on_link = costs.link_bytes('all-reduce', nbytes, workers)
    return exchange.Delivery(
      own=jax.tree.map(_place_rows, delivery.own, chosen, tree),
      received=jax.tree.map(_place_rows, directions, chosen, tree),
      state=state,
      nbytes=nbytes + delivery.nbytes,
      on_link=norms_on_link + (delivery.on_link or 0),
    )

  # As above, updates do not depend on the scale of the mean.
  channel = exchange.Channel(lambda like: (), send, counts_senders=True)
  return mean_through(channel, memory, axis_name=axis_name, seed=0)


def _matrix_shape(x: jax.Array) -> tuple[int, ...]:
  """Returns the shape of a leaf as a stack of matrices; a vector is one column."""
  return x.shape if x.ndim > 1 else (x.size, 1)


def _as_matrices(x: jax.Array) -> jax.Array:
  return x.astype(jnp.float32).reshape(_matrix_shape(x))


# Of low-rank factors.


def _is_sent_whole(m: jax.Array, q: jax.Array) -> bool:
  """Whether a matrix is not larger than its two factors."""
  rows, columns = m.shape[-2:]
  return q.shape[-1] * (rows + columns) >= rows * columns


def _with_unit_columns(r: jax.Array) -> jax.Array:
  """Divides columns by their lengths, at any scale; columns of rounding errors become 0."""
  largest = jnp.max(jnp.abs(r), axis=(-2, -1), keepdims=True)
  r = r / jnp.where(largest > 0, largest, 1)
  lengths = jnp.linalg.norm(r, axis=-2, keepdims=True)
  longest = jnp.max(lengths, axis=-1, keepdims=True)
  is_significant = lengths > _ROUNDING * longest
  return jnp.where(is_significant, r / jnp.where(is_significant, lengths, 1), 0)


# Of rows.


def _with_few_rows(x: jax.Array) -> jax.Array:
  """Returns the matrices of a leaf, transposed unless they have fewer rows than columns."""
  matrices = _as_matrices(x)
  return matrices if _has_few_rows(x) else matrices.mT


def _has_few_rows(x: jax.Array) -> bool:
  rows, columns = _matrix_shape(x)[-2:]
  return rows < columns


@functools.partial(jnp.vectorize, signature='(n,m),(k)->(k,m)')
def _rows_at(matrix: jax.Array, indices: jax.Array) -> jax.Array:
  return matrix[indices]


def _place_rows(
  rows: jax.Array, indices: jax.Array, like: jax.Array
) -> jax.Array:
  """Returns zeros like a leaf, with rows at the indices of `_with_few_rows`."""

  @functools.partial(jnp.vectorize, signature='(n,m),(k),(k,m)->(n,m)')
  def place(zeros, indices, rows):
    return zeros.at[indices].set(rows, unique_indices=True)

  matrices = place(jnp.zeros_like(_with_few_rows(like)), indices, rows)
  matrices = matrices if _has_few_rows(like) else matrices.mT
  return matrices.reshape(like.shape)


def _newton_schulz(rows: jax.Array) -> jax.Array:
  """Returns matrices with the same singular vectors, and singular values of about 1."""
  # Muon without a momentum is the iteration alone. It adds a small number to a
  # norm, so it needs matrices of size 1.
  muon = optax.contrib.scale_by_muon(
    beta=0.0,
    nesterov=False,
    weight_dimension_numbers=optax.contrib.MuonDimensionNumbers(-2, -1),
  )
  largest = jnp.max(jnp.abs(rows), axis=(-2, -1), keepdims=True)
  rows = rows / jnp.where(largest > 0, largest, 1)
  directions, _ = muon.update(rows, muon.init(rows))
  return jnp.asarray(directions)

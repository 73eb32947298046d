"""Means of momenta with orthonormalized updates: the cores of Dion and Dion2."""

from __future__ import annotations

import functools
import math

import jax
import jax.numpy as jnp
import optax

from jax_dsgd import collectives, compressors, exchange, ledger, memories
from jax_dsgd._internal import checks, costs, leaves, matrices
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.transforms._mean import low_rank
from jax_dsgd.transforms._mean.compressed import mean_through, refuse_reference
from jax_dsgd.transforms._mean.low_rank import Rank, matmul, orthonormalize

# A column of R below this part of the longest one is the rounding error of
# products in float32, and its direction means nothing.
_ROUNDING = 1e-5

# The polynomials of Polar Express (Amsel et al., arXiv 2505.16932) for five steps
# and a safety factor of 1.02, which Dion2 uses.
_POLAR_EXPRESS = (
  (8.15655452, -22.48329293, 15.87876992),
  (4.04292994, -2.80891747, 0.50001785),
  (3.89166780, -2.77248415, 0.50606482),
  (3.28575366, -2.36812949, 0.46449024),
  (2.34654133, -1.70978284, 0.42323551),
)


def orthonormal_low_rank_mean(
  rank: Rank,
  *,
  axis_name: str,
  memory: memories.Memory,
  seed: int = 0,
  matrix_axes: matrices.Rules | matrices.Layout = (),
) -> optax.GradientTransformationExtraArgs:
  """Replaces updates by orthonormalized low-rank factors of their mean over workers.

  Each leaf is a matrix M [n, m], or a stack of them [..., n, m]. Q [m, rank] is
  that of the previous step, with random columns in place of zero ones:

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
    matrix_axes: rules `(pattern, (input axes, output axes))` for leaves whose
      matrices cannot be inferred; see `algorithms.muloco`.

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

  where = 'orthonormal_low_rank_mean: matrix_axes'

  def views_of(tree):
    """Returns the layout in which vectors are columns."""
    views = matrices.layout(tree, matrix_axes, where).items()
    return matrices.Layout(
      (name, view if view.inputs else view.transposed()) for name, view in views
    )

  def init(like):
    views = views_of(like)
    matrices.require_clear(views, matrix_axes, where)

    def rank_of(path, x):
      name = leaves.leaf_name(path)
      r = rank(name, leaves.shape_of(x)) if callable(rank) else rank
      r = checks.integer('orthonormal_low_rank_mean: rank', r)
      return min(r, *views[name].folded[-2:])

    ranks = jax.tree.map_with_path(rank_of, like)
    return low_rank.random_factors(views, ranks, like, seed)

  def send(tree, state, key, time):
    views = views_of(tree)
    stacks = _fold(views, tree)
    state = low_rank.redraw_zero_columns(state, key, axis_name)
    is_whole = jax.tree.map(_is_sent_whole, stacks, state)

    # P = orthonormalize(mean_w M_w Q). Of small matrices mean_w M_w is sent.
    message = jax.tree.map(
      lambda m, q, whole: m if whole else matmul(m, q), stacks, state, is_whole
    )
    mean = collectives.mean_of_payloads(message, axis_name)
    left = jax.tree.map(
      lambda x, q, whole: orthonormalize(matmul(x, q) if whole else x),
      mean,
      state,
      is_whole,
    )

    # R = mean_w M_w^T P. Of small matrices all workers know the mean already.
    own_right = jax.tree.map(low_rank.project, stacks, left)
    second_message = jax.tree.map(
      lambda r, whole: None if whole else r, own_right, is_whole
    )
    known = jax.tree.map(
      lambda x, p, whole: matmul(x.mT, p) if whole else None,
      mean,
      left,
      is_whole,
    )
    right = leaves.merge(
      collectives.mean_of_payloads(second_message, axis_name), known
    )
    directions = jax.tree.map(_with_unit_columns, right)

    workers = collectives.worker_count(axis_name)
    nbytes = ledger.payload_bytes((message, second_message))
    return exchange.Delivery(
      own=low_rank.products(views, left, own_right),
      received=low_rank.products(views, left, directions),
      state=directions,
      nbytes=nbytes if workers > 1 else 0,
      on_link=costs.link_bytes('all-reduce', nbytes, workers),
    )

  # Updates do not depend on the scale of the mean. So zeros of workers that are
  # not active do no harm, and nothing must make up for them.
  channel = exchange.Channel(init, send, counts_senders=True, whole_leaves=True)
  return mean_through(channel, memory, axis_name=axis_name, seed=seed)


def orthonormal_rows_mean(
  fraction: float,
  *,
  axis_name: str,
  memory: memories.Memory,
  matrix_axes: matrices.Rules | matrices.Layout = (),
) -> optax.GradientTransformationExtraArgs:
  """Replaces updates by the orthonormalized mean of their largest rows; the others become 0.

  Each leaf is a matrix M, or a stack of them [..., n, m]:

      S = the rows i with the largest mean_w |M_w,i|_1
      u'_S = orthonormalize(mean_w M_w,S);   u' = 0 in the other rows

  If M has more rows than columns, or as many, columns take the place of rows.
  Five steps of Polar Express orthonormalize: most singular values become 0.85 to
  1.15. All workers repeat them, in float32; the authors use bfloat16.

  Args:
    fraction: the part of the rows that is sent, rounded up.
    axis_name: the workers' axis.
    memory: `memories.residual(keep=0.95)` makes M a momentum, as in Dion2.
    matrix_axes: rules `(pattern, (input axes, output axes))` for leaves whose
      matrices cannot be inferred; see `algorithms.muloco`.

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
  >>> print(updates[0].round(1))  # a row of about length 1
  [[0.  0.  0. ]
   [0.  0.7 0.5]]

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

  where = 'orthonormal_rows_mean: matrix_axes'

  def init(like):
    matrices.require_clear(
      matrices.layout(like, matrix_axes, where), matrix_axes, where
    )
    return ()

  def choose(norms):
    """Returns the indices of the largest norms, [..., k]."""
    k = math.ceil(fraction * norms.shape[-1])
    return jax.lax.top_k(norms, k)[1]

  def send(tree, state, key, time):
    # All workers choose the same rows, by the mean of their 1-norms.
    views = _with_few_rows(matrices.layout(tree, matrix_axes, where))
    stacks = _fold(views, tree)
    norms = jax.tree.map(lambda m: jnp.sum(jnp.abs(m), axis=-1), stacks)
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
    rows = jax.tree.map(_rows_at, stacks, chosen)
    delivery = mean_of_rows.send(rows, mean_of_rows.init(rows), key, time)
    directions = jax.tree.map(_polar_express, delivery.received)

    nbytes = ledger.payload_bytes(norms) if workers > 1 else 0
    norms_on_link = costs.link_bytes('all-reduce', nbytes, workers)
    return exchange.Delivery(
      own=views.map(_place_rows, delivery.own, chosen, stacks),
      received=views.map(_place_rows, directions, chosen, stacks),
      state=state,
      nbytes=nbytes + delivery.nbytes,
      on_link=norms_on_link + (delivery.on_link or 0),
    )

  # As above, updates do not depend on the scale of the mean.
  channel = exchange.Channel(init, send, counts_senders=True, whole_leaves=True)
  return mean_through(channel, memory, axis_name=axis_name, seed=0)


def _fold(views: matrices.Layout, tree: PyTree) -> PyTree:
  return views.map(lambda view, x: view.fold(x.astype(jnp.float32)), tree)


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


def _with_few_rows(views: matrices.Layout) -> matrices.Layout:
  """Transposes matrices unless they have fewer rows than columns."""
  return matrices.Layout(
    (name, view if view.folded[-2] < view.folded[-1] else view.transposed())
    for name, view in views.items()
  )


@functools.partial(jnp.vectorize, signature='(n,m),(k)->(k,m)')
def _rows_at(matrix: jax.Array, indices: jax.Array) -> jax.Array:
  return matrix[indices]


def _place_rows(
  view: matrices.View, rows: jax.Array, indices: jax.Array, like: jax.Array
) -> jax.Array:
  """Returns a leaf of zeros, with rows at the indices of its matrices."""

  @functools.partial(jnp.vectorize, signature='(n,m),(k),(k,m)->(n,m)')
  def place(zeros, indices, rows):
    return zeros.at[indices].set(rows, unique_indices=True)

  return view.unfold(place(jnp.zeros_like(like), indices, rows))


def _polar_express(x: jax.Array) -> jax.Array:
  """Returns wide matrices with the same singular vectors, and singular values of about 1."""
  # Scale before squaring. Then the norm is 0 or at least 1.
  largest = jnp.max(jnp.abs(x), axis=(-2, -1), keepdims=True)
  x /= jnp.where(largest > 0, largest, 1)
  x /= 1.02 * jnp.maximum(jnp.linalg.norm(x, axis=(-2, -1), keepdims=True), 1)
  for a, b, c in _POLAR_EXPRESS:
    gram = matmul(x, x.mT)
    x = a * x + matmul(b * gram + c * matmul(gram, gram), x)
  return x

"""The mean of low-rank factors: PowerSGD."""

from __future__ import annotations

from collections.abc import Callable

import jax
import jax.numpy as jnp
import optax

from jax_dsgd import collectives, exchange, ledger, memories
from jax_dsgd._internal import checks, costs, leaves, matrices
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.transforms._mean.compressed import mean_through

Rank = int | Callable[[str, jax.ShapeDtypeStruct], int]


def low_rank_mean(
  rank: Rank,
  *,
  axis_name: str,
  memory: memories.Memory,
  seed: int = 0,
  matrix_axes: matrices.Rules = (),
) -> optax.GradientTransformationExtraArgs:
  """Replaces updates by a low-rank approximation of their mean over workers.

  Each layer's kernel is a matrix M [n, m]; of convolutions and ambiguous leaves,
  all axes but the last are rows. Q [m, rank] is that of the previous step, with
  random columns in place of zero ones:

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
    matrix_axes: rules `(pattern, (input axes, output axes))` for leaves whose
      matrices cannot be inferred; see `algorithms.muloco`.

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

  where = 'low_rank_mean: matrix_axes'
  matrices.check(matrix_axes, where)

  def views_and_ranks(tree):
    """Returns the layout, and a tree of ranks; 0 for leaves that are sent whole."""
    views = matrices.layout(tree, matrix_axes, where)
    for name, view in views.items():
      if view.is_guess:
        views[name] = view._replace(inputs=view.stack + view.inputs)

    def rank_of(path, x):
      name = leaves.leaf_name(path)
      r = rank(name, leaves.shape_of(x)) if callable(rank) else rank
      r = checks.integer('low_rank_mean: rank', r, at_least=0)
      *_, n, m = views[name].folded
      return r if r * (n + m) < n * m else 0

    return views, jax.tree.map_with_path(rank_of, tree)

  def init(like):
    """Returns a random Q for every matrix; None for leaves that are sent whole."""
    views, ranks = views_and_ranks(like)
    matrices.require_clear(views, matrix_axes, where)
    return random_factors(views, ranks, like, seed)

  def send(tree, state, key, time):
    # Split the tree: None stands for the leaves of the other part.
    views, ranks = views_and_ranks(tree)
    stacks = views.map(
      lambda view, x, r: view.fold(x.astype(jnp.float32)) if r else None,
      tree,
      ranks,
    )
    whole = jax.tree.map(lambda x, r: None if r else x, tree, ranks)

    # P = orthonormalize(mean_w M_w Q), beside the mean of the leaves that are
    # sent whole.
    left = jax.tree.map(
      matmul, stacks, redraw_zero_columns(state, key, axis_name)
    )
    left, mean_whole = collectives.mean_of_payloads((left, whole), axis_name)
    left = jax.tree.map(orthonormalize, left)

    # Q' = mean_w M_w^T P.
    own_right = jax.tree.map(project, stacks, left)
    right = collectives.mean_of_payloads(own_right, axis_name)

    def approximate(right, whole):
      """Returns P Q^T for matrices, and the other leaves as they are."""
      return leaves.merge(products(views, left, right), whole)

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


def matmul(a: jax.Array, b: jax.Array) -> jax.Array:
  """Multiplies in float32; by default TPUs round to bfloat16, and GPUs to TF32."""
  return jnp.matmul(a, b, precision='highest')


@jax.jit
def project(m: jax.Array, p: jax.Array) -> jax.Array:
  """Returns M^T P."""

  def on_cpu(m, p):
    # XLA has no fast kernel for a transposed M, and undoes this without barriers.
    barrier = jax.lax.optimization_barrier
    return barrier(matmul(barrier(p.mT), m)).mT

  return jax.lax.platform_dependent(
    m, p, cpu=on_cpu, default=lambda m, p: matmul(m.mT, p)
  )


def products(views: matrices.Layout, left: PyTree, right: PyTree) -> PyTree:
  """Returns P Q^T in the shapes of the leaves."""
  return views.map(lambda view, p, q: view.unfold(_product(p, q)), left, right)


@jax.jit
def _product(p: jax.Array, q: jax.Array) -> jax.Array:
  def by_matmul(p, q):
    return matmul(p, q.mT)

  def by_columns(p, q):
    # XLA on CPU fuses a few outer products with their use, but no matmul.
    rows = jax.lax.optimization_barrier(q.mT)
    terms = [
      p[..., i, None] * rows[..., None, i, :] for i in range(p.shape[-1])
    ]
    return sum(terms[1:], start=terms[0])

  if p.shape[-1] > 4:
    return by_matmul(p, q)
  return jax.lax.platform_dependent(p, q, cpu=by_columns, default=by_matmul)


def random_factors(
  views: matrices.Layout, ranks: PyTree, like: PyTree, seed: int
) -> PyTree:
  """Returns the first Q of every leaf, [*stack, m, rank]; None where the rank is 0."""

  def draw(view, rank, key):
    *stack, _, m = view.folded
    shape = (*stack, m, rank)
    return jax.random.normal(key, shape, jnp.float32) if rank else None

  keys = optax.tree.split_key_like(jax.random.key(seed), like)
  return collectives.vary_like_any(views.map(draw, ranks, keys), like)


def redraw_zero_columns(
  factors: PyTree, key: jax.Array, axis_name: str
) -> PyTree:
  """Replaces zero columns of Q by random ones; power iteration would never leave them."""

  def redraw(q, is_zero):
    random = jax.random.normal(key, q.shape[-2:], q.dtype)
    return jnp.where(is_zero, jnp.broadcast_to(random, q.shape), q)

  # Q is equal on all workers. Few steps need a draw.
  factors = collectives.vary_like_any(factors, key)
  is_zero = jax.tree.map(
    lambda q: jnp.all(q == 0, axis=-2, keepdims=True), factors
  )
  has_zeros = jnp.array([x.any() for x in jax.tree.leaves(is_zero)]).any()
  return jax.lax.cond(
    collectives.uniform(has_zeros, axis_name),
    lambda: jax.tree.map(redraw, factors, is_zero),
    lambda: factors,
  )


def orthonormalize(p: jax.Array) -> jax.Array:
  """Returns an orthonormal basis of the columns, at any scale; zero rows stay zero.

  Leading axes are a stack of matrices.
  """
  largest = jnp.max(jnp.abs(p), axis=(-2, -1), keepdims=True)
  basis = jnp.linalg.qr(p / jnp.where(largest > 0, largest, 1))[0]
  # Householder reflections leave rounding errors in the first rows.
  return jnp.where(jnp.all(p == 0, axis=-1, keepdims=True), 0, basis)

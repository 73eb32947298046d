"""Compression: methods built around one format, which is sparse, quantized or of low rank."""

from __future__ import annotations

import numpy as np
import optax

from jax_dsgd import compressors, memories, transforms
from jax_dsgd._internal import checks, matrices
from jax_dsgd.algorithms import _server, _tiled


def d_qsgd(
  learning_rate: optax.ScalarOrSchedule,
  compressor: compressors.CompressorOrPolicy,
  *,
  axis_name: str,
  momentum: float | None = None,
  seed: int = 0,
  server: memories.Memory | None = None,
) -> optax.GradientTransformationExtraArgs:
  """Averages gradients that are compressed without bias, such as by quantization.

      x <- x - lr mean_w Q(g_w)

  Use it where a stateless method is wanted and the workers' data are alike. The
  noise of Q is relative to each g_w. On heterogeneous data the g_w are not zero
  at the optimum, so a constant rate stays away from it, in proportion to omega
  and to their size. `random_k` is the exception: it is linear, because all
  workers send the same entries, so only the mean gradient matters.

  Args:
    learning_rate: lr, a float or a schedule over steps.
    compressor: Q, an unbiased compressor, or a policy of them.
    axis_name: the name of the workers' axis.
    momentum: the heavy-ball momentum of the mean; None for no momentum.
    seed: the seed of random compressors.
    server: None, or `memories.residual()` for link bytes that do not grow with
      the number of workers; see `transforms.compressed_mean`.

  Returns:
    A transform. Sends one payload per step. State: the momentum.

  Raises:
    ValueError: a compressor that is not unbiased.

  >>> tx = d_qsgd(0.1, compressors.qsgd(7), axis_name='workers')
  >>> x = jnp.zeros((5, 5))
  >>> state = jax.vmap(tx.init)(x)
  >>> update = jax.jit(jax.vmap(tx.update, axis_name='workers'))
  >>> for _ in range(100):  # worker w minimizes |x - eye[w]|^2 / 2
  ...   updates, state = update(x - jnp.eye(5), state, x)
  ...   x = x + updates
  >>> print(x[0].round(1))
  [0.2 0.2 0.2 0.2 0.2]

  Reference: Alistarh et al., arXiv 1610.02132; as compared in Stich, "On
    Communication Compression for Distributed Optimization on Heterogeneous
    Data", arXiv 2009.02388.
  """
  compressor = compressors.require_unbiased('d_qsgd: compressor', compressor)
  mean = transforms.compressed_mean(
    compressor,
    axis_name=axis_name,
    memory=memories.none(),
    seed=seed,
    server=server,
    server_compressor=_server.of_unbiased(compressor, server),
  )
  tx = optax.chain(mean, optax.sgd(learning_rate, momentum=momentum))
  return transforms.skip_empty(tx, axis_name=axis_name)


def power_sgd(
  learning_rate: optax.ScalarOrSchedule,
  rank: transforms.Rank = 4,
  *,
  axis_name: str,
  momentum: float | None = 0.9,
  seed: int = 0,
  matrix_axes: matrices.Rules = (),
) -> optax.GradientTransformationExtraArgs:
  """Averages low-rank approximations of gradients, with error feedback.

      D_w = g_w + e_w;   P = orth(mean_w D_w Q);   Q <- mean_w D_w^T P
      e_w <- D_w - P (D_w^T P)^T;   m <- b m + P Q^T;   x <- x - lr m

  Use it for models made of large matrices. Each step does one power iteration,
  which starts from the Q of the step before. Each scanned layer has its own Q.

  Args:
    learning_rate: lr, a float or a schedule over steps. The memory holds
      gradients.
    rank: the rank of the approximation, or a function from a leaf's path and
      shape to it. Vectors and small matrices are sent whole.
    axis_name: the name of the workers' axis.
    momentum: b, applied after the mean; None for no momentum.
    seed: the seed of the first Q.
    matrix_axes: rules `(pattern, (input axes, output axes))` for leaves whose
      matrices cannot be inferred; see `muloco`.

  Returns:
    A transform. Sends `4 rank (n + m)` bytes per matrix [n, m], and vectors
    whole, in two all-reduces per step. State: e, 4 bytes per entry; Q; and the
    momentum.

  >>> tx = power_sgd(0.1, 1, axis_name='workers', momentum=None)
  >>> x = jnp.zeros((4, 3, 3))
  >>> state = jax.vmap(tx.init)(x)
  >>> update = jax.jit(jax.vmap(tx.update, axis_name='workers'))
  >>> for _ in range(100):  # worker w minimizes |x - w I|^2 / 2
  ...   updates, state = update(x - jnp.arange(4.0)[:, None, None] * jnp.eye(3)[None], state, x)
  ...   x = x + updates
  >>> print(x[0].diagonal().round(1))
  [1.5 1.5 1.5]

  Reference: Vogels, Karimireddy, Jaggi, "PowerSGD: Practical Low-Rank Gradient
    Compression for Distributed Optimization", arXiv 1905.13727. There the step
    is `lr (P Q^T + m)`.
  """
  tx = optax.chain(
    transforms.low_rank_mean(
      rank,
      axis_name=axis_name,
      memory=memories.residual(),
      seed=seed,
      matrix_axes=matrix_axes,
    ),
    optax.sgd(learning_rate, momentum=momentum),
  )
  return transforms.skip_empty(tx, axis_name=axis_name)


def demo(
  learning_rate: optax.ScalarOrSchedule,
  fraction: float = 1 / 128,
  *,
  axis_name: str,
  decay: float = 0.999,
  weight_decay: float = 0.0,
  basis: np.ndarray | None = None,
  matrix_axes: matrices.Rules = (),
  server: memories.Memory | None = None,
) -> optax.GradientTransformationExtraArgs:
  """Steps along the signs of the largest coefficients of each worker's momentum.

      e_w <- d e_w + lr g_w;   q_w = the largest coefficients of e_w's tiles
      e_w <- e_w - q_w;   x <- x - lr (sign(mean of q over its senders) + l x)

  Use it to train language models on few workers with equal data: each receives
  what all others send, and a coefficient that only one worker sends counts as
  much as one that all send. The cosine transform makes the signs dense, so unused
  rows of an embedding move with the other rows of their tile. With a
  tuned rate the method is as good without it (`basis=np.eye(64)`), and behind
  AdamW with a mean in every step.

  If each node is one worker that shards its model, `workers.per_shard(tx, specs)`
  makes it FlexDeMo (arXiv 2502.06728): each device sends the coefficients of its
  own shard to other nodes. `runtime.fsdp_specs` chooses the specs.

  Args:
    learning_rate: lr, a float or a schedule over steps; 4e-4 in the paper, with
      a warm-up.
    fraction: the part of a full tile that is sent: by default 32 of 64 x 64
      coefficients. As in the authors' code, a smaller tile sends as many, and so
      does each part of 64 entries of a vector.
    axis_name: the name of the workers' axis.
    decay: d.
    weight_decay: l.
    basis: None for the cosine transform of tiles whose sides are the largest
      divisors up to 64. Or an orthonormal matrix; leaves are then padded.
    matrix_axes: rules `(pattern, (input axes, output axes))` for leaves whose
      matrices cannot be inferred; see `muloco`.
    server: None, or `memories.residual()` for link bytes that do not grow with
      the number of workers; see `transforms.mean_of_senders`.

  Returns:
    A transform that needs `params` for the weight decay. Sends 6 bytes per
    chosen coefficient: 192 per tile of 64 x 64 with the default fraction.
    State: e, 4 bytes per entry.

  >>> tx = demo(optax.linear_schedule(0.1, 0.0, 400), 1.0, axis_name='workers')
  >>> x = jnp.zeros((4, 8))
  >>> state = jax.vmap(tx.init)(x)
  >>> update = jax.jit(jax.vmap(tx.update, axis_name='workers'))
  >>> for _ in range(400):  # worker w minimizes |x - w|^2 / 2
  ...   updates, state = update(x - jnp.arange(4.0)[:, None], state, x)
  ...   x = x + updates
  >>> print(x[0].round(1))
  [1.5 1.5 1.5 1.5 1.5 1.5 1.5 1.5]

  Reference: Peng, Quesnelle, Kingma, "DeMo: Decoupled Momentum Optimization",
    arXiv 2411.19870. Its code never pads. Here a side above 64 without a divisor
    from 16 to 64 is padded, because narrow tiles would be sent almost whole.
  """
  checks.number('demo: fraction', fraction, above=0, at_most=1, static=True)

  def mean_in_basis(views):
    def compressor(name, like):
      side = _tiled.SIDE if basis is None else len(basis)
      tile = views[name].tile(side, pad=basis is not None)
      return _tiled.tile_top_k(fraction, tile, side)

    mean = transforms.mean_of_senders(
      compressor,
      axis_name=axis_name,
      memory=memories.residual(decay=decay),
      server=server,
    )
    return transforms.in_basis(
      mean, _tiled.SIDE if basis is None else basis, matrix_axes=views
    )

  return optax.chain(
    optax.scale_by_learning_rate(learning_rate, flip_sign=False),
    matrices.with_layout(mean_in_basis, matrix_axes, 'demo: matrix_axes'),
    optax.scale_by_sign(),
    optax.add_decayed_weights(weight_decay),
    optax.scale_by_learning_rate(learning_rate),
  )


def cocktail_sgd(
  inner: optax.GradientTransformation,
  fraction: float = 0.1,
  *,
  axis_name: str,
  largest: float = 0.2,
  bits: int = 4,
  seed: int = 0,
) -> optax.GradientTransformationExtraArgs:
  """Samples entries, sends the largest of these in few bits, in both directions.

      u_w = inner's step at x + e_w;   c_w = C(e_w + u_w);   e_w <- e_w + u_w - c_w
      b = C(mean_w c_w + s);   s <- mean_w c_w + s - b;   x <- x + b

  Use it to fine-tune large models over links of some hundred Mbit/s. What
  matters is that gradients are taken at x + e. Evaluate x. With one worker x + e
  is trained without compression.

  Args:
    inner: the optimizer, Adam in the paper. Every worker keeps its own state.
    fraction: the part of the entries that is sampled in a step, the same on all
      workers.
    axis_name: the name of the workers' axis.
    largest: the part of the sampled entries that is sent.
    bits: per sent entry.
    seed: the seed of the sampling.

  Returns:
    A transform that needs `params` and the extra argument `grad_fn` (see
    `transforms.gradients_of`). State: e and the state of inner, and s in parts,
    one per worker.

  Reference: Wang et al., "CocktailSGD: Fine-tuning Foundation Models over 500Mbps
    Networks", ICML 2023. It samples every tenth entry, in turn.
  """
  compressor = compressors.then(
    compressors.random_k(fraction),
    compressors.then(
      compressors.top_k(largest), compressors.scaled_blocks(bits, block=128)
    ),
  )
  mean = transforms.compressed_mean(
    compressor,
    axis_name=axis_name,
    memory=memories.residual(),
    server=memories.residual(),
    seed=seed,
  )
  return transforms.step_ahead(optax.chain(inner, mean))

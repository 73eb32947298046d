"""Methods that send little in every step, for workers that only the internet connects."""

from __future__ import annotations

import numpy as np
import optax

from jax_dsgd import checks, compressors, matrices, memories, transforms
from jax_dsgd.algorithms import _tiled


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

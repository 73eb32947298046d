"""Adaptive methods, in which every worker applies the same compressed mean."""

from __future__ import annotations

from collections.abc import Callable

import jax
import jax.numpy as jnp
import optax

from jax_dsgd import compressors, memories, transforms
from jax_dsgd._internal.float32 import in_float32
from jax_dsgd.algorithms import _server


def cd_adam(
  learning_rate: optax.ScalarOrSchedule,
  *,
  axis_name: str,
  compressor: compressors.CompressorOrPolicy | None = None,
  b1: float = 0.9,
  b2: float = 0.99,
  eps: float = 1e-16,
  seed: int = 0,
  server: memories.Memory | None = None,
) -> optax.GradientTransformationExtraArgs:
  """Runs AMSGrad on a mean gradient that is compressed in both directions.

      h_w <- h_w + C(g_w - h_w);   h = mean_w h_w;   q <- q + C(h - q)
      m <- b1 m + (1 - b1) q;   v <- b2 v + (1 - b2) q^2;   y <- max(y, v)
      x <- x - lr m / sqrt(y + eps)

  Use it for adaptive steps with few bits. Differences vanish as training
  settles, so q tends to the mean gradient, which an adaptive step needs. Error
  feedback would send bursts, whose squares stay in v.

  Args:
    learning_rate: lr, a float or a schedule over steps. The memories hold
      gradients.
    axis_name: the name of the workers' axis.
    compressor: C, a contractive compressor, or a policy of them; None for
      `compressors.scaled_sign()`.
    b1: the decay of m.
    b2: the decay of v.
    eps: a number added under the root: the square of Adam's eps.
    seed: the seed of random compressors.
    server: None, or `memories.residual()` for link bytes that do not grow with
      the number of workers; see `transforms.compressed_mean`.

  Returns:
    A transform. Sends one payload per step: with the sign, 1 bit per entry and
    4 bytes per leaf. The server's answer, as large, is computed on every worker
    and not counted. State: 16 bytes per entry for memories and 12 for moments.
    The moments have no bias correction.

  Raises:
    ValueError: a compressor that is not contractive.

  >>> tx = cd_adam(0.01, axis_name='workers')
  >>> x = jnp.zeros((5, 5))
  >>> state = jax.vmap(tx.init)(x)
  >>> update = jax.jit(jax.vmap(tx.update, axis_name='workers'))
  >>> for _ in range(500):  # worker w minimizes |x - eye[w]|^2 / 2
  ...   updates, state = update(x - jnp.eye(5), state, x)
  ...   x = x + updates
  >>> print(x[0].round(1))
  [0.2 0.2 0.2 0.2 0.2]

  Reference: Wang, Lin, Chen, "Communication-Compressed Adaptive Gradient Method
    for Distributed Nonconvex Optimization", arXiv 2111.00705. Its code also
    corrects the bias of the moments, and has one scale for the whole model, as
    `optax.flatten` gives. The defaults are as recalled.
  """
  compressor = compressors.scaled_sign() if compressor is None else compressor
  compressor = compressors.require_contractive(
    'cd_adam: compressor', compressor
  )
  amsgrad = optax.scale_by_amsgrad(
    b1,
    b2,
    eps=0.0,
    eps_root=eps,
    bias_correction_mu=False,
    bias_correction_nu=False,
  )
  tx = optax.chain(
    transforms.compressed_mean(
      compressor,
      axis_name=axis_name,
      memory=memories.reference(),
      seed=seed,
      server=_server.of_reference('cd_adam', server),
    ),
    transforms.recompress(compressor, memory=memories.reference(), seed=seed),
    in_float32(amsgrad),
    optax.scale_by_learning_rate(learning_rate),
  )
  return transforms.skip_empty(tx, axis_name=axis_name)


def one_bit_adam(
  learning_rate: optax.ScalarOrSchedule,
  *,
  axis_name: str,
  refresh: Callable[[jax.Array], jax.Array],
  compressor: compressors.CompressorOrPolicy | None = None,
  b1: float = 0.9,
  b2: float = 0.999,
  eps: float = 1e-8,
  server: memories.Memory | None = None,
) -> optax.GradientTransformationExtraArgs:
  """Runs Adam densely at first, then sends signs of the momentum and keeps the variance fixed.

      refresh    g = mean_w g_w;   m <- b1 m + (1 - b1) g;   v <- b2 v + (1 - b2) g^2
      else       m_w = b1 m + (1 - b1) g_w;   m <- mean_w C(m_w + e_w);   e_w <- m_w + e_w - C(.)
      x <- x - lr m / (sqrt(v) + eps)

  Use it for models that are trained with Adam, after a dense warm-up.

  Args:
    learning_rate: lr, a float or a schedule over steps.
    axis_name: the name of the workers' axis.
    refresh: whether a step is dense, a function of the step (int32, from 0).
      `lambda step: step < warmup` is 1-bit Adam. A function that is true at
      steps further and further apart gives a variance as in 0/1 Adam.
    compressor: C, a contractive compressor, or a policy of them; None for
      `compressors.scaled_sign()`.
    b1: the decay of m.
    b2: the decay of v.
    eps: a number added to the root.
    server: None, or `memories.residual()` for link bytes that do not grow with
      the number of workers; see `transforms.compressed_mean`.

  Returns:
    A transform. Sends the whole gradient on dense steps, and else one payload:
    with the sign, 1 bit per entry and 4 bytes per leaf. State: 12 bytes per
    entry. The moments have no bias correction.

  Raises:
    ValueError: a compressor that is not contractive.

  >>> tx = one_bit_adam(0.01, axis_name='workers', refresh=lambda step: step < 100)
  >>> x = jnp.zeros((5, 5))
  >>> state = jax.vmap(tx.init)(x)
  >>> update = jax.jit(jax.vmap(tx.update, axis_name='workers'))
  >>> for _ in range(500):  # worker w minimizes |x - eye[w]|^2 / 2
  ...   updates, state = update(x - jnp.eye(5), state, x)
  ...   x = x + updates
  >>> print(x[0].round(1))
  [0.2 0.2 0.2 0.2 0.2]

  Reference: Tang et al., "1-bit Adam", arXiv 2102.02888; Lu et al., "Maximizing
    Communication Efficiency for Large-scale Training via 0/1 Adam", arXiv
    2202.06009, without its local steps. The server's answer is not compressed
    here.
  """
  compressor = compressors.scaled_sign() if compressor is None else compressor
  compressor = compressors.require_contractive(
    'one_bit_adam: compressor', compressor
  )
  adam = transforms.scale_by_frozen_adam(
    compressor,
    refresh,
    axis_name=axis_name,
    b1=b1,
    b2=b2,
    eps=eps,
    server=server,
  )
  tx = optax.chain(adam, optax.scale_by_learning_rate(learning_rate))
  return transforms.skip_empty(tx, axis_name=axis_name)


def quantized_adam(
  learning_rate: optax.ScalarOrSchedule,
  *,
  axis_name: str,
  refresh: Callable[[jax.Array], jax.Array],
  compressor: compressors.CompressorOrPolicy | None = None,
  b1: float = 0.9,
  b2: float = 0.999,
  eps: float = 1e-8,
  weight_decay: float = 0.0,
) -> optax.GradientTransformationExtraArgs:
  """Runs AdamW densely at first, then compresses the momentum both ways (AQ-SGD).

      refresh   g = mean_w g_w;   m <- b1 m + (1 - b1) g;   v <- b2 v + (1 - b2) g^2
      else      m_w = b1 m + (1 - b1) g_w;   M = mean_w C(m_w + e_w);   m <- C(M + E)
      x <- x - lr (sqrt(1 - b2^t) / (1 - b1^t) m / (sqrt(v) + eps) + weight_decay x)

  Here e_w and E are what C lost before, at the workers and at the server of each
  chunk of the parameters. Use it between replicas of a pipeline
  (`parallel.gpipe`), whose boundaries are compressed too.

  Args:
    learning_rate: lr, a float or a schedule over steps.
    axis_name: the name of the workers' axis.
    refresh: whether a step is dense, a function of the step (int32, from 0).
      Published are the steps of the first epoch: `lambda step: step < epoch`.
    compressor: C, a contractive compressor, or a policy of them; None for
      `compressors.scaled_blocks(8, block=512)`. Published are blocks of 512
      entries that are not adjacent.
    b1: the decay of m.
    b2: the decay of v.
    eps: a number added to the root.
    weight_decay: the factor of the decoupled decay.

  Returns:
    A transform, whose `init` must run where the axis is bound. Sends the whole
    gradient on dense steps, and else two payloads: with 8 bits, 2 bytes per
    entry. State: 12 bytes per entry, and 4 for each entry of a worker's chunk.

  Raises:
    ValueError: a compressor that is not contractive.

  >>> tx = quantized_adam(0.01, axis_name='workers', refresh=lambda step: step < 100)
  >>> x = jnp.zeros((5, 5))
  >>> state = jax.vmap(tx.init, axis_name='workers')(x)
  >>> update = jax.jit(jax.vmap(tx.update, axis_name='workers'))
  >>> for _ in range(500):  # worker w minimizes |x - eye[w]|^2 / 2
  ...   updates, state = update(x - jnp.eye(5), state, x)
  ...   x = x + updates
  >>> print(x[0].round(1))
  [0.2 0.2 0.2 0.2 0.2]

  Reference: Wang et al., "Fine-tuning Language Models over Slow Networks using
    Activation Compression with Guarantees", arXiv 2206.01299.
  """
  if compressor is None:
    compressor = compressors.scaled_blocks(8, block=512)
  compressor = compressors.require_contractive(
    'quantized_adam: compressor', compressor
  )

  def correct_bias(step):
    """Makes up for moments that started at zero; counts on while v is frozen."""
    return jnp.sqrt(1 - b2 ** (step + 1)) / (1 - b1 ** (step + 1))

  tx = optax.chain(
    transforms.scale_by_frozen_adam(
      compressor,
      refresh,
      axis_name=axis_name,
      server=memories.residual(),
      b1=b1,
      b2=b2,
      eps=eps,
    ),
    optax.scale_by_schedule(correct_bias),
    optax.add_decayed_weights(weight_decay),
    optax.scale_by_learning_rate(learning_rate),
  )
  return transforms.skip_empty(tx, axis_name=axis_name)

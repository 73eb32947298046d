"""Methods that send compressed differences to a copy of each worker's gradient.

The differences vanish as training settles, so a constant rate converges on
heterogeneous data.
"""

from __future__ import annotations

import jax
import optax

from jax_dsgd import compressors, memories, transforms
from jax_dsgd._internal import checks
from jax_dsgd.algorithms import _server


def diana(
  learning_rate: optax.ScalarOrSchedule,
  compressor: compressors.CompressorOrPolicy,
  *,
  axis_name: str,
  memory_step: float | None = None,
  momentum: float | None = None,
  seed: int = 0,
  server: memories.Memory | None = None,
) -> optax.GradientTransformationExtraArgs:
  """Sends quantized differences to a learned copy of each worker's gradient.

      c_w = Q(g_w - h_w);   x <- x - lr mean_w (h_w + c_w);   h_w <- h_w + a c_w

  Use it for unbiased compressors on heterogeneous data: at the optimum h_w is
  g_w, nothing is left to quantize, and a constant rate converges whatever the
  data.

  Args:
    learning_rate: lr, a float or a schedule over steps. The memories hold
      gradients.
    compressor: Q, an unbiased compressor, or a policy of them.
    axis_name: the name of the workers' axis.
    memory_step: a, in (0, 1]; None for `1 / (1 + omega)` of each leaf.
    momentum: the heavy-ball momentum of the mean; None for no momentum.
    seed: the seed of random compressors.
    server: None, or `memories.residual()` for link bytes that do not grow with
      the number of workers; see `transforms.compressed_mean`.

  Returns:
    A transform. Sends one payload per step. State: h_w and the mean of all h, 8
    bytes per entry, and the momentum.

  Raises:
    ValueError: a compressor that is not unbiased, a memory step outside (0, 1].

  >>> tx = diana(0.1, compressors.qsgd(7), axis_name='workers')
  >>> x = jnp.zeros((5, 5))
  >>> state = jax.vmap(tx.init)(x)
  >>> update = jax.jit(jax.vmap(tx.update, axis_name='workers'))
  >>> for _ in range(200):  # worker w minimizes |x - eye[w]|^2 / 2
  ...   updates, state = update(x - jnp.eye(5), state, x)
  ...   x = x + updates
  >>> print(x[0].round(1))
  [0.2 0.2 0.2 0.2 0.2]

  Reference: Mishchenko, Gorbunov, Takac, Richtarik, arXiv 1901.09269; the
    difference method in Stich, "On Communication Compression for Distributed
    Optimization on Heterogeneous Data", arXiv 2009.02388, whose exact form was
    not checked.
  """
  compressor = compressors.require_unbiased('diana: compressor', compressor)

  def largest_step(path: str, shape: jax.ShapeDtypeStruct) -> float:
    """Returns the largest step size for which the theory holds, 1 / (1 + omega)."""
    chosen = compressors.compressor_of(compressor, path, shape)
    assert chosen is not None and chosen.omega is not None
    return 1 / (1 + chosen.omega(shape.size))

  mean = transforms.compressed_mean(
    compressor,
    axis_name=axis_name,
    memory=memories.reference(
      step=largest_step if memory_step is None else memory_step
    ),
    seed=seed,
    server=_server.of_reference('diana', server),
    server_compressor=_server.of_unbiased(compressor, server),
  )
  tx = optax.chain(mean, optax.sgd(learning_rate, momentum=momentum))
  return transforms.skip_empty(tx, axis_name=axis_name)


def ef21_sgd(
  learning_rate: optax.ScalarOrSchedule,
  compressor: compressors.CompressorOrPolicy,
  *,
  axis_name: str,
  seed: int = 0,
  server: memories.Memory | None = None,
) -> optax.GradientTransformationExtraArgs:
  """Sends compressed differences of gradients and steps along the mean of the copies.

      h_w <- h_w + C(g_w - h_w);   x <- x - lr mean_w h_w

  Use it for contractive compressors with exact gradients: a constant rate
  converges whatever the data. The noise of stochastic gradients is amplified by
  1 / delta, see `ef21_momentum_sgd`.

  Args:
    learning_rate: lr, a float or a schedule over steps. The memories hold
      gradients.
    compressor: C, a contractive compressor, or a policy of them.
    axis_name: the name of the workers' axis.
    seed: the seed of random compressors.
    server: None, or `memories.residual()` for link bytes that do not grow with
      the number of workers; see `transforms.compressed_mean`.

  Returns:
    A transform. Sends one payload per step. State: h_w and the mean of all h, 8
    bytes per entry.

  Raises:
    ValueError: a compressor that is not contractive.

  >>> tx = ef21_sgd(0.1, compressors.top_k(0.2), axis_name='workers')
  >>> x = jnp.zeros((5, 5))
  >>> state = jax.vmap(tx.init)(x)
  >>> update = jax.jit(jax.vmap(tx.update, axis_name='workers'))
  >>> for _ in range(300):  # worker w minimizes |x - eye[w]|^2 / 2
  ...   updates, state = update(x - jnp.eye(5), state, x)
  ...   x = x + updates
  >>> print(x[0].round(1))
  [0.2 0.2 0.2 0.2 0.2]

  Reference: Richtarik, Sokolov, Fatkhullin, "EF21", arXiv 2106.05203, with
    copies that begin at 0.
  """
  compressor = compressors.require_contractive(
    'ef21_sgd: compressor', compressor
  )
  return ef21_momentum_sgd(
    learning_rate,
    compressor,
    axis_name=axis_name,
    momentum=None,
    seed=seed,
    server=_server.of_reference('ef21_sgd', server),
  )


def ef21_momentum_sgd(
  learning_rate: optax.ScalarOrSchedule,
  compressor: compressors.CompressorOrPolicy,
  *,
  axis_name: str,
  momentum: float | None = 0.9,
  seed: int = 0,
  server: memories.Memory | None = None,
) -> optax.GradientTransformationExtraArgs:
  """Averages each worker's gradients over time, then sends compressed differences.

      v_w <- m v_w + (1 - m) g_w;   h_w <- h_w + C(v_w - h_w);   x <- x - lr mean_w h_w

  Use it instead of `ef21_sgd` with stochastic gradients.

  Args:
    learning_rate: lr, a float or a schedule over steps. The memories hold
      gradients.
    compressor: C, a contractive compressor, or a policy of them.
    axis_name: the name of the workers' axis.
    momentum: m, in [0, 1); None for no momentum.
    seed: the seed of random compressors.
    server: None, or `memories.residual()` for link bytes that do not grow with
      the number of workers; see `transforms.compressed_mean`.

  Returns:
    A transform. Sends one payload per step. State: h_w and the mean of all h, 8
    bytes per entry, and v, 4 bytes per entry.

  Raises:
    ValueError: a compressor that is not contractive, a momentum outside [0, 1).

  >>> tx = ef21_momentum_sgd(0.1, compressors.top_k(0.2), axis_name='workers', momentum=0.5)
  >>> x = jnp.zeros((5, 5))
  >>> state = jax.vmap(tx.init)(x)
  >>> update = jax.jit(jax.vmap(tx.update, axis_name='workers'))
  >>> for _ in range(300):  # worker w minimizes |x - eye[w]|^2 / 2
  ...   updates, state = update(x - jnp.eye(5), state, x)
  ...   x = x + updates
  >>> print(x[0].round(1))
  [0.2 0.2 0.2 0.2 0.2]

  Reference: Fatkhullin, Tyurin, Richtarik, "Momentum Provably Improves Error
    Feedback!", arXiv 2305.15155, with v and the copies that begin at 0.
  """
  compressor = compressors.require_contractive(
    'ef21_momentum_sgd: compressor', compressor
  )
  average = optax.identity()
  if momentum is not None:
    checks.number('ef21_momentum_sgd: momentum', momentum, at_least=0, below=1)
    average = optax.ema(momentum, debias=False)
  mean = transforms.compressed_mean(
    compressor,
    axis_name=axis_name,
    memory=memories.reference(),
    seed=seed,
    server=_server.of_reference('ef21_momentum_sgd', server),
  )
  return optax.chain(average, mean, optax.scale_by_learning_rate(learning_rate))

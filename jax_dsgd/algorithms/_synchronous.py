"""Methods in which every worker applies the same mean of this step's gradients."""

from __future__ import annotations

import optax

from jax_dsgd import compressors, matrices, memories, transforms
from jax_dsgd.algorithms import _server


def allreduce_sgd(
  learning_rate: optax.ScalarOrSchedule,
  *,
  axis_name: str,
  momentum: float | None = None,
  nesterov: bool = False,
) -> optax.GradientTransformationExtraArgs:
  """Steps along the mean gradient of all workers.

      x <- x - lr mean_w g_w

  This is synchronous data-parallel SGD, the baseline for all other methods.

  Args:
    learning_rate: lr, a float or a schedule over steps.
    axis_name: the name of the workers' axis.
    momentum: the heavy-ball momentum of the mean gradient; None for no
      momentum.
    nesterov: whether the momentum is Nesterov's.

  Returns:
    A transform. Sends each gradient entry once per step, in its own dtype.
    State: the momentum.

  >>> tx = allreduce_sgd(0.5, axis_name='workers')
  >>> x = jnp.zeros(4)
  >>> state = jax.vmap(tx.init)(x)
  >>> update = jax.jit(jax.vmap(tx.update, axis_name='workers'))
  >>> for _ in range(10):  # worker w minimizes (x - w)^2 / 2
  ...   updates, state = update(x - jnp.arange(4.0), state, x)
  ...   x = x + updates
  >>> print(x.round(1))
  [1.5 1.5 1.5 1.5]
  """
  tx = optax.chain(
    transforms.mean_over(axis_name),
    optax.sgd(learning_rate, momentum=momentum, nesterov=nesterov),
  )
  return transforms.skip_empty(tx, axis_name=axis_name)


def lsgd(
  learning_rate: optax.ScalarOrSchedule,
  *,
  axis_name: str,
  inner_axis_name: str,
  momentum: float | None = None,
) -> optax.GradientTransformationExtraArgs:
  """Averages gradients inside each node, then over nodes.

      g_n = mean_{w in n} g_w;   x <- x - lr mean_n g_n

  Layered SGD computes the same steps as `allreduce_sgd`. Use it for nodes with
  several workers and slow links between nodes. The mean over nodes may run
  while the next batch is loaded; `planning.layered_seconds` estimates the time
  that this saves.

  Args:
    learning_rate: lr, a float or a schedule over steps.
    axis_name: the name of the axis of nodes.
    inner_axis_name: the name of the axis of workers in a node. Every node has
      equally many.
    momentum: the heavy-ball momentum of the mean gradient; None for no
      momentum.

  Returns:
    A transform. Each node sends the gradient once to other nodes per step: each
    of its L workers sends an L-th. Inside the node, each worker sends the
    gradient and an L-th of it. State: the momentum.

  >>> tx = lsgd(0.5, axis_name='nodes', inner_axis_name='workers')
  >>> x = jnp.zeros((2, 2))  # [nodes, workers]
  >>> state = jax.vmap(jax.vmap(tx.init))(x)
  >>> update = jax.vmap(jax.vmap(tx.update, axis_name='workers'), axis_name='nodes')
  >>> for _ in range(10):  # worker w minimizes (x - w)^2 / 2
  ...   updates, state = jax.jit(update)(x - jnp.array([[0.0, 1.0], [2.0, 3.0]]), state, x)
  ...   x = x + updates
  >>> print(x.round(1))
  [[1.5 1.5]
   [1.5 1.5]]

  Reference: Yu, Flynn, Yoo, D'Imperio, "Layered SGD: A Decentralized and
    Synchronous SGD Algorithm for Scalable Deep Neural Network Training", arXiv
    1906.05936. There one more process per node sums and sends the gradient;
    here the workers share this work.
  """
  tx = optax.chain(
    transforms.mean_over(axis_name, inner_axis_name=inner_axis_name),
    optax.sgd(learning_rate, momentum=momentum),
  )
  return transforms.skip_empty(tx, axis_name=(axis_name, inner_axis_name))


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


def signum(
  learning_rate: optax.ScalarOrSchedule,
  *,
  axis_name: str,
  momentum: float = 0.9,
  server: memories.Memory | None = None,
) -> optax.GradientTransformationExtraArgs:
  """Steps by the sign that most workers vote for.

      m_w <- b m_w + (1 - b) g_w;   x <- x - lr sign(sum_w sign(m_w))

  Use it where one bit per entry is all that can be sent, and the workers' data
  are alike. The vote is not the sign of the mean: on skewed data the majority
  overrules a minority with large gradients, and the method may settle away from
  the optimum. Entries with a tie do not move.

  Args:
    learning_rate: lr, the length of the step of every entry; a float or a
      schedule over steps.
    axis_name: the name of the workers' axis.
    momentum: b, the decay of m.
    server: None, or `memories.residual()` for link bytes that do not grow with
      the number of workers; see `transforms.vote_majority`.

  Returns:
    A transform. Sends 1 bit per entry and 4 bytes per leaf, once per step.
    State: m, in the dtype of the parameters.

  >>> tx = signum(0.125, axis_name='workers')
  >>> x = jnp.zeros(3)
  >>> state = jax.vmap(tx.init)(x)
  >>> update = jax.jit(jax.vmap(tx.update, axis_name='workers'))
  >>> for _ in range(100):  # the workers' minima are at 0, 1 and 8
  ...   updates, state = update(x - jnp.array([0.0, 1.0, 8.0]), state, x)
  ...   x = x + updates
  >>> print(x)  # the median, not the mean
  [1. 1. 1.]

  Reference: Bernstein, Zhao, Azizzadenesheli, Anandkumar, "signSGD with
    Majority Vote is Communication Efficient And Fault Tolerant", arXiv
    1810.05291; without its weight decay.
  """
  return optax.chain(
    optax.ema(momentum, debias=False),
    transforms.vote_majority(axis_name=axis_name, server=server),
    optax.scale_by_learning_rate(learning_rate),
  )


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

"""Gossip: workers average their models with neighbors or in groups, without a center."""

from __future__ import annotations

import jax
import optax

from jax_dsgd import compressors, memories, topologies, transforms
from jax_dsgd._internal import checks


def dsgd(
  learning_rate: optax.ScalarOrSchedule,
  topology: topologies.Topology,
  *,
  axis_name: str,
  momentum: float | None = None,
) -> optax.GradientTransformationExtraArgs:
  """Steps locally, then averages the model with neighbors.

      x_i <- sum_j W[i, j] (x_j - lr g_j(x_j))

  Use decentralized SGD where an all-reduce is slow. The mean over workers
  follows the mean gradient. With a constant rate on heterogeneous data the
  workers' models stay apart, in proportion to the rate.

  Args:
    learning_rate: lr, a float or a schedule over steps.
    topology: W, who averages with whom in every round: `ring`,
      `one_peer_exponential`, random pairs as in AD-PSGD (`random_pairs`), or
      groups as in Prague's partial all-reduce (`random_groups`,
      `one_peer_hypercube`, `inter_intra`).
    axis_name: the name of the workers' axis.
    momentum: the heavy-ball momentum of each worker; None for no momentum.

  Returns:
    A transform that needs `params`. Sends the model once to each neighbor per
    step. State: the momentum.

  >>> tx = dsgd(0.1, topologies.ring(4), axis_name='workers')
  >>> x = jnp.zeros(4)
  >>> state = jax.vmap(tx.init)(x)
  >>> update = jax.jit(jax.vmap(tx.update, axis_name='workers'))
  >>> for _ in range(100):  # worker w minimizes (x - w)^2 / 2
  ...   updates, state = update(x - jnp.arange(4.0), state, x)
  ...   x = x + updates
  >>> print(x.round(1))  # near the optimum, 1.5, and near each other
  [1.5 1.4 1.6 1.5]

  Reference: Lian, Zhang, Zhang, Hsieh, Zhang, Liu, "Can Decentralized
    Algorithms Outperform Centralized Algorithms?", arXiv 1705.09056, with the
    step before the average (adapt, then combine) and gradients at the averaged
    model.
  """
  return optax.chain(
    optax.sgd(learning_rate, momentum=momentum),
    transforms.mix_neighbors(topology, axis_name=axis_name),
  )


def d_psgd(
  learning_rate: optax.ScalarOrSchedule,
  topology: topologies.Topology,
  *,
  axis_name: str,
  momentum: float | None = None,
) -> optax.GradientTransformationExtraArgs:
  """Averages the model with neighbors, then steps locally.

      x_i <- sum_j W[i, j] x_j - lr g_i(x_i)

  Use it to overlap communication and computation: the gradient and the average
  do not wait for each other, as they do in `dsgd`.

  Args:
    learning_rate: lr, a float or a schedule over steps.
    topology: W, who averages with whom.
    axis_name: the name of the workers' axis.
    momentum: the heavy-ball momentum of each worker; None for no momentum.

  Returns:
    A transform that needs `params`. Sends the model once to each neighbor per
    step. State: the momentum.

  >>> tx = d_psgd(0.02, topologies.ring(4), axis_name='workers')
  >>> x = jnp.zeros(4)
  >>> state = jax.vmap(tx.init)(x)
  >>> update = jax.jit(jax.vmap(tx.update, axis_name='workers'))
  >>> for _ in range(500):  # worker w minimizes (x - w)^2 / 2
  ...   updates, state = update(x - jnp.arange(4.0), state, x)
  ...   x = x + updates
  >>> print(x.round(1))
  [1.5 1.5 1.5 1.5]

  Reference: Lian, Zhang, Zhang, Hsieh, Zhang, Liu, "Can Decentralized
    Algorithms Outperform Centralized Algorithms?", arXiv 1705.09056.
  """
  mix = transforms.mix_neighbors(topology, axis_name=axis_name)
  return optax.chain(
    optax.sgd(learning_rate, momentum=momentum), transforms.before_step(mix)
  )


def hierarchical_dsgd(
  learning_rate: optax.ScalarOrSchedule,
  topology: topologies.Topology,
  *,
  axis_name: str,
  inner_axis_name: str,
  momentum: float | None = None,
) -> optax.GradientTransformationExtraArgs:
  """Averages gradients inside each slice, and models between neighboring slices.

      g_s = mean_{w in s} g_w(x_s);   x_s <- sum_r W[s, r] (x_r - lr g_r)

  Use it for slices of chips with fast links inside and slow links between them.

  Args:
    learning_rate: lr, a float or a schedule over steps.
    topology: W, which slices average with each other.
    axis_name: the name of the axis of slices.
    inner_axis_name: the name of the axis of workers in a slice. They must start
      at one point.
    momentum: the heavy-ball momentum of each slice; None for no momentum.

  Returns:
    A transform that needs `params`. Sends the gradient once inside the slice,
    and the model once to each neighboring slice, per step. State: the momentum.

  >>> tx = hierarchical_dsgd(0.1, topologies.ring(2), axis_name='slices', inner_axis_name='chips')
  >>> x = jnp.zeros((2, 2))  # [slices, chips]
  >>> state = jax.vmap(jax.vmap(tx.init))(x)
  >>> update = jax.jit(jax.vmap(jax.vmap(tx.update, axis_name='chips'), axis_name='slices'))
  >>> for _ in range(100):  # worker w minimizes (x - w)^2 / 2
  ...   updates, state = update(x - jnp.array([[0.0, 1.0], [2.0, 3.0]]), state, x)
  ...   x = x + updates
  >>> print(x.round(1))
  [[1.5 1.5]
   [1.5 1.5]]
  """
  mean = transforms.mean_over(inner_axis_name)
  return optax.chain(
    mean, dsgd(learning_rate, topology, axis_name=axis_name, momentum=momentum)
  )


def stochastic_gradient_push(
  learning_rate: optax.ScalarOrSchedule,
  topology: topologies.Topology,
  *,
  axis_name: str,
  momentum: float | None = None,
) -> optax.GradientTransformationExtraArgs:
  """Steps locally, then averages the model over a directed graph.

      z <- A (z - lr g(x));   w <- A w;   x_i = z_i / w_i

  Use it where a worker may send to another without hearing from it. The
  push-sum weights w correct for workers that receive more than others.

  Args:
    learning_rate: lr, a float or a schedule over steps.
    topology: A, column stochastic: `directed_ring`, `from_arrows`,
      `one_peer_exponential`.
    axis_name: the name of the workers' axis.
    momentum: the heavy-ball momentum of each worker; None for no momentum.

  Returns:
    A transform that needs `params`, which are the de-biased x. Sends the model
    and 4 bytes once to each receiver per step. State: one number per worker,
    and the momentum.

  >>> tx = stochastic_gradient_push(0.1, topologies.directed_ring(4), axis_name='workers')
  >>> x = jnp.zeros(4)
  >>> state = jax.vmap(tx.init)(x)
  >>> update = jax.jit(jax.vmap(tx.update, axis_name='workers'))
  >>> for _ in range(100):  # worker w minimizes (x - w)^2 / 2
  ...   updates, state = update(x - jnp.arange(4.0), state, x)
  ...   x = x + updates
  >>> print(x.round(1))
  [1.6 1.4 1.4 1.6]

  Reference: Assran, Loizou, Ballas, Rabbat, "Stochastic Gradient Push for
    Distributed Deep Learning", arXiv 1811.10792.
  """
  push = transforms.mix_push_sum(topology, axis_name=axis_name)
  return optax.chain(optax.sgd(learning_rate, momentum=momentum), push)


def wagma_sgd(
  learning_rate: optax.ScalarOrSchedule,
  topology: topologies.Topology,
  *,
  axis_name: str,
  group_size: int,
  period: int = 10,
  momentum: float | None = None,
) -> optax.GradientTransformationExtraArgs:
  """Steps locally, then averages in changing groups that do not wait for late workers.

      x_i <- mean_{j in group of i} (x_j - lr g_j)     every `period` steps the mean is over all

  Use it where the time of a step varies between workers. `control` says who is
  late, see `transforms.mix_without_waiting`.

  Args:
    learning_rate: lr, a float or a schedule over steps.
    topology: `one_peer_hypercube(W)`.
    axis_name: the name of the workers' axis.
    group_size: S, a power of two near sqrt(W).
    period: steps from one mean over all workers to the next.
    momentum: the heavy-ball momentum of each worker; None for no momentum.

  Returns:
    A transform that needs `params`. Sends the model log2 S times per step.
    State: a copy of the model, and the momentum.

  >>> cube = topologies.one_peer_hypercube(4)
  >>> tx = wagma_sgd(0.1, cube, axis_name='workers', group_size=2, period=5)
  >>> x = jnp.zeros(4)
  >>> state = jax.vmap(tx.init)(x)
  >>> update = jax.jit(jax.vmap(tx.update, axis_name='workers'))
  >>> for _ in range(100):  # worker w minimizes (x - w)^2 / 2
  ...   updates, state = update(x - jnp.arange(4.0), state, x)
  ...   x = x + updates
  >>> print(x.round(1))  # after a mean over all workers
  [1.5 1.5 1.5 1.5]

  Reference: Li, Ben-Nun, Nadiradze, Di Girolamo, Dryden, Alistarh, Hoefler,
    "Breaking (Global) Barriers in Parallel Stochastic Optimization with
    Wait-Avoiding Group Averaging", arXiv 2005.00124.
  """
  mix = transforms.mix_without_waiting(
    topology, axis_name=axis_name, group_size=group_size, period=period
  )
  return optax.chain(optax.sgd(learning_rate, momentum=momentum), mix)


def prague_sgd(
  learning_rate: optax.ScalarOrSchedule,
  *,
  axis_name: str,
  momentum: float | None = None,
) -> optax.GradientTransformationExtraArgs:
  """Steps locally, then averages in the group that `control` names.

      x_i <- mean_{j in group of i} (x_j - lr g_j)

  Use it where groups are formed while training runs, as by Prague's group
  generator. Workers that are in no group of a round keep their models. Groups
  come from `simulation.group_generator` or `simulation.static_groups`; a
  schedule that is known in advance needs no `control` (`dsgd` with
  `topologies.random_groups`).

  Args:
    learning_rate: lr, a float or a schedule over the worker's own steps.
    axis_name: the name of the workers' axis.
    momentum: the heavy-ball momentum of each worker; None for no momentum.

  Returns:
    A transform that needs `params` and `control`. Sends the model as an
    all-reduce in the group.
    State: the momentum.

  >>> tx = prague_sgd(0.1, axis_name='workers')
  >>> x = jnp.zeros(4)
  >>> state = jax.vmap(tx.init)(x)
  >>> update = jax.jit(jax.vmap(tx.update, axis_name='workers'))
  >>> pairs = jnp.array([[0, 0, 2, 2], [0, 1, 1, 0]])  # the groups of even and of odd steps
  >>> for t in range(100):  # worker w minimizes (x - w)^2 / 2
  ...   control = transforms.Control(active=jnp.full(4, True), group=pairs[t % 2])
  ...   updates, state = update(x - jnp.arange(4.0), state, x, control=control)
  ...   x = x + updates
  >>> print(x.round(1))
  [1.5 1.5 1.5 1.5]

  Reference: Luo, He, Zhuo, Qian, "Prague: High-Performance Heterogeneity-Aware
    Asynchronous Decentralized Training", arXiv 1909.08029.
  """
  local = transforms.only_when_active(
    optax.sgd(learning_rate, momentum=momentum)
  )
  return optax.chain(local, transforms.mix_groups(axis_name=axis_name))


def choco_sgd(
  learning_rate: optax.ScalarOrSchedule,
  topology: topologies.Topology,
  compressor: compressors.CompressorOrPolicy,
  *,
  axis_name: str,
  consensus_rate: float,
  momentum: float | None = None,
  seed: int = 0,
) -> optax.GradientTransformationExtraArgs:
  """Steps locally, then sends neighbors compressed differences of the model.

      y_i = x_i - lr g_i;   q_i = C(y_i - h_i);   h_j <- h_j + q_j for every copy held
      x_i = y_i + g sum_j W[i, j] (h_j - h_i)

  Use it as the standard compressed gossip. Compression does not change the mean
  over workers.

  Args:
    learning_rate: lr, a float or a schedule over steps.
    topology: W, fixed in time.
    compressor: C, a compressor or a policy.
    axis_name: the name of the workers' axis.
    consensus_rate: g, in (0, 1]. It shrinks with the compressor's delta and
      must be tuned: too large a rate drives the workers' models apart while
      their mean still looks good.
    momentum: the heavy-ball momentum of each worker (as in the paper's
      deep-learning experiments); None for no momentum.
    seed: the seed of random compressors.

  Returns:
    A transform that needs `params`. Sends one payload to each neighbor per
    step. State: two float32 copies of the model, and the momentum.

  Raises:
    ValueError: a consensus rate outside (0, 1], a topology that varies in time.

  >>> ring = topologies.ring(5)
  >>> tx = choco_sgd(0.1, ring, compressors.top_k(0.4), axis_name='workers', consensus_rate=0.5)
  >>> x = jnp.zeros((5, 5))
  >>> state = jax.vmap(tx.init)(x)
  >>> update = jax.jit(jax.vmap(tx.update, axis_name='workers'))
  >>> for _ in range(100):  # worker w minimizes |x - eye[w]|^2 / 2
  ...   updates, state = update(x - jnp.eye(5), state, x)
  ...   x = x + updates
  >>> print(x.mean(0).round(1))  # the mean over workers
  [0.2 0.2 0.2 0.2 0.2]

  Reference: Koloskova, Stich, Jaggi, "Decentralized Stochastic Optimization and
    Gossip Algorithms with Compressed Communication", arXiv 1902.00340;
    Koloskova, Lin, Stich, Jaggi, arXiv 1907.09356.
  """
  mix = transforms.mix_compressed(
    topology,
    compressor,
    axis_name=axis_name,
    consensus_rate=consensus_rate,
    seed=seed,
  )
  return optax.chain(optax.sgd(learning_rate, momentum=momentum), mix)


def deep_squeeze(
  learning_rate: optax.ScalarOrSchedule,
  topology: topologies.Topology,
  compressor: compressors.CompressorOrPolicy,
  *,
  axis_name: str,
  consensus_rate: float,
  seed: int = 0,
) -> optax.GradientTransformationExtraArgs:
  """Steps locally, then sends neighbors the compressed model, with error feedback.

      y_i = x_i - lr g_i;   c_i = C(y_i + e_i);   e_i <- y_i + e_i - c_i
      x_i <- y_i + a sum_j W[i, j] (c_j - c_i)

  Use it where the topology varies in time, which `choco_sgd` does not allow.
  Whole models are compressed, so workers agree only as closely as the
  compressor is exact; `choco_sgd` sends differences.

  Args:
    learning_rate: lr, a float or a schedule over steps.
    topology: W; it may vary in time.
    compressor: C, a contractive compressor, or a policy of them.
    axis_name: the name of the workers' axis.
    consensus_rate: a, in (0, 1].
    seed: the seed of random compressors.

  Returns:
    A transform that needs `params`. Sends one payload to each neighbor per
    step. State: one float32 copy of the model.

  Raises:
    ValueError: a compressor that is not contractive, a consensus rate outside
      (0, 1].

  >>> ring = topologies.ring(5)
  >>> tx = deep_squeeze(0.1, ring, compressors.top_k(0.4), axis_name='workers', consensus_rate=0.2)
  >>> x = jnp.zeros((5, 5))
  >>> state = jax.vmap(tx.init)(x)
  >>> update = jax.jit(jax.vmap(tx.update, axis_name='workers'))
  >>> for _ in range(100):  # worker w minimizes |x - eye[w]|^2 / 2
  ...   updates, state = update(x - jnp.eye(5), state, x)
  ...   x = x + updates
  >>> print(x.mean(0).round(1))  # the mean over workers
  [0.2 0.2 0.2 0.2 0.2]

  Reference: Tang, Lian, Qiu, Yuan, Zhang, Zhang, Liu, "DeepSqueeze:
    Decentralization Meets Error-Compensated Compression", arXiv 1907.07346.
  """
  mix = transforms.mix_compressed(
    topology,
    compressors.require_contractive('deep_squeeze: compressor', compressor),
    axis_name=axis_name,
    consensus_rate=consensus_rate,
    memory=memories.residual(),
    seed=seed,
  )
  return optax.chain(optax.sgd(learning_rate), mix)


def squarm_sgd(
  learning_rate: optax.ScalarOrSchedule,
  topology: topologies.Topology,
  compressor: compressors.CompressorOrPolicy,
  period: int = 5,
  *,
  axis_name: str,
  consensus_rate: float,
  threshold: optax.ScalarOrSchedule = 0.0,
  momentum: float = 0.9,
) -> optax.GradientTransformationExtraArgs:
  """Takes several local steps, then sends neighbors the model if it has changed enough.

      v <- b v + g;   x <- x - lr (b v + g)                                        at every step
      q_i = C(x_i - h_i) if |x_i - h_i|^2 > c_t lr_t^2, else 0                     every H steps
      h_j <- h_j + q_j for every copy held;   x_i <- x_i + a sum_j W[i, j] (h_j - h_i)

  Use it to send the fewest messages in gossip. Without momentum, threshold and
  compression, with H = 1 and a = 1, it is `dsgd`.

  Args:
    learning_rate: lr, a float or a schedule over steps.
    topology: W, fixed in time.
    compressor: C, a compressor or a policy; `sign_top_k` in the paper.
    period: H, local steps per round.
    axis_name: the name of the workers' axis.
    consensus_rate: a, in (0, 1].
    threshold: c_t, a float, or a schedule over steps that grows more slowly
      than t.
    momentum: b, in [0, 1); it is Nesterov's.

  Returns:
    A transform that needs `params`. Sends at most one payload to each neighbor
    per round. State: three copies of the model, and the momentum.

  Raises:
    ValueError: a number outside its range, a topology that varies in time.

  >>> ring = topologies.ring(5)
  >>> half = compressors.sign_top_k(0.4)
  >>> tx = squarm_sgd(0.01, ring, half, 2, axis_name='workers', consensus_rate=0.5, threshold=1.0)
  >>> x = jnp.zeros((5, 5))
  >>> state = jax.vmap(tx.init)(x)
  >>> update = jax.jit(jax.vmap(tx.update, axis_name='workers'))
  >>> for _ in range(200):  # worker w minimizes |x - eye[w]|^2 / 2
  ...   updates, state = update(x - jnp.eye(5), state, x)
  ...   x = x + updates
  >>> print(x.mean(0).round(1))  # the mean over workers
  [0.2 0.2 0.2 0.2 0.2]

  Reference: Singh, Data, George, Diggavi, "SQuARM-SGD: Communication-Efficient
    Momentum SGD for Decentralized Optimization", arXiv 2005.07041. It decides
    for the whole model, not leaf by leaf.
  """
  checks.integer('squarm_sgd: period', period)
  checks.number('squarm_sgd: momentum', momentum, at_least=0, below=1)

  def value_at(
    value: optax.ScalarOrSchedule, step: jax.Array
  ) -> jax.typing.ArrayLike:
    return value(step) if callable(value) else value

  def has_changed(squared_norm: jax.Array, round_: jax.Array) -> jax.Array:
    """Whether the model is further from its copy than c_t lr_t^2, t the last step of the round."""
    step = (round_ + 1) * period - 1
    return (
      squared_norm
      > value_at(threshold, step) * value_at(learning_rate, step) ** 2
    )

  mix = transforms.mix_compressed(
    topology,
    compressor,
    axis_name=axis_name,
    consensus_rate=consensus_rate,
    trigger=has_changed,
  )
  inner = optax.sgd(learning_rate, momentum=momentum, nesterov=True)
  # The outer updates of local steps point like gradients; mixing needs them to
  # point downhill.
  return transforms.local_steps(
    inner, optax.chain(optax.scale(-1.0), mix), period
  )

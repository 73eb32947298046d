"""Methods that run any optimizer on each worker, and then compress, vote on or mix its update.

This is the order for adaptive optimizers such as AdamW and Muon. Error feedback
before them would delay the gradients, which they do not tolerate.
"""

from __future__ import annotations

import jax
import jax.numpy as jnp
import optax

from jax_dsgd import (
  checks,
  compressors,
  leaves,
  memories,
  topologies,
  transforms,
)

# Smaller leaves are biases and scales, of which 1 % would be one entry.
_SPARSE_FROM = 4096


def compressed_updates(
  inner: optax.GradientTransformation,
  compressor: compressors.CompressorOrPolicy | None = None,
  *,
  axis_name: str,
  server: memories.Memory | None = None,
  seed: int = 0,
) -> optax.GradientTransformationExtraArgs:
  """Averages the updates of each worker's optimizer, compressed with error feedback.

      u_w = inner's step;   c_w = C(u_w + e_w);   e_w <- u_w + e_w - c_w
      x <- x + mean_w c_w

  Use it with signs or a few bits per entry. For a small fraction of the entries,
  use `sparse_updates`.

  Args:
    inner: the optimizer, such as `transforms.muon_adamw`. Every worker keeps its
      own state.
    compressor: C, a contractive compressor or a policy of them; None for
      `compressors.scaled_sign()`.
    axis_name: the name of the workers' axis.
    server: None, or `memories.residual()` for link bytes that do not grow with
      the number of workers; see `transforms.compressed_mean`.
    seed: the seed of random compressors.

  Returns:
    A transform. Sends one payload per step: by default 1 bit per entry and 4 bytes
    per leaf. State: e, and the state of `inner`.

  Raises:
    ValueError: a compressor that is not contractive.

  >>> tx = compressed_updates(optax.adam(optax.linear_schedule(0.1, 0.0, 400)), axis_name='workers')
  >>> x = jnp.zeros((4, 2))
  >>> state = jax.vmap(tx.init)(x)
  >>> update = jax.jit(jax.vmap(tx.update, axis_name='workers'))
  >>> for _ in range(400):  # every worker minimizes |x - (1, 3)|^2 / 2
  ...   updates, state = update(x - jnp.array([[1.0, 3.0]]), state, x)
  ...   x = x + updates
  >>> print(x[0].round(1))
  [1. 3.]

  Reference: Karimireddy et al., "Error Feedback Fixes SignSGD", arXiv 1901.09847,
    with any optimizer in place of SGD.
  """
  compressor = compressors.require_contractive(
    'compressed_updates: compressor',
    compressors.scaled_sign() if compressor is None else compressor,
  )
  mean = transforms.compressed_mean(
    compressor,
    axis_name=axis_name,
    memory=memories.residual(),
    server=server,
    seed=seed,
  )
  return optax.chain(_local('compressed_updates', inner), mean)


def sparse_updates(
  inner: optax.GradientTransformation,
  fraction: float = 0.01,
  *,
  axis_name: str,
  outer_rate: float = 0.5,
  decay: float = 0.99,
  server: memories.Memory | None = None,
) -> optax.GradientTransformationExtraArgs:
  """Averages the largest entries of each worker's update, with step-ahead error feedback.

      u_w = inner's step at x + e_w;   c_w = C(u_w + d e_w);   e_w <- u_w + d e_w - c_w
      x_i <- x_i + a (mean of c_w,i over the workers that sent entry i)

  C keeps the largest entries of each block, in 4 bits each. Leaves of fewer than
  4,096 entries are sent as scaled signs, with a = 1. An entry waits about 1 /
  fraction steps to be sent, so gradients are taken at x + e, where the worker
  would be without that delay.

  Args:
    inner: the optimizer, such as `transforms.muon_adamw`. Every worker keeps its
      own state.
    fraction: the part of the entries that is sent.
    axis_name: the name of the workers' axis.
    outer_rate: a.
    decay: d.
    server: None, or `memories.residual()` for link bytes that do not grow with
      the number of workers; see `transforms.mean_of_senders`.

  Returns:
    A transform that needs `params` and the extra argument `grad_fn` (see
    `transforms.gradients_of`). Sends one payload and 4 bytes per step, to all other
    workers. State: e, and the state of `inner`.

  >>> tx = sparse_updates(optax.sgd(1.0), 1 / 64, axis_name='workers')
  >>> def step(x, target):  # a worker minimizes |x - target|^2 / 2
  ...   gradients, grad_fn = transforms.gradients_of(lambda x: x - target, x)
  ...   return tx.update(gradients, tx.init(x), x, grad_fn=grad_fn)[0]
  >>> targets = jnp.zeros((2, 4096)).at[0, 0].set(4.0).at[1, 1].set(6.0)
  >>> updates = jax.jit(jax.vmap(step, axis_name='workers'))(jnp.zeros((2, 4096)), targets)
  >>> print(updates[0].sum() > 0, updates[0, 2:].any())
  True False

  Reference: Xu, Huo, Huang, "Step-Ahead Error Feedback for Distributed Training
    with Compressed Gradient", arXiv 2008.05823; the mean and the decay are those of
    `sparse_loco`.
  """
  checks.number(
    'sparse_updates: fraction', fraction, above=0, at_most=1, static=True
  )
  checks.number('sparse_updates: outer_rate', outer_rate, above=0)
  sparse = compressors.then(
    compressors.block_top_k(fraction), compressors.scaled_blocks(4)
  )
  local = _local('sparse_updates', inner)
  memory = memories.residual(decay=decay)

  def for_tree(tree):
    # By name, since the compressor may see only a shard of a leaf.
    large = {
      leaves.leaf_name(path)
      for path, x in jax.tree.leaves_with_path(leaves.communicated(tree))
      if jnp.size(x) >= _SPARSE_FROM
    }

    def compressor(name, like):
      return sparse if name in large else compressors.scaled_sign()

    def scale_large(path, x):
      is_large = leaves.leaf_name(path) in large
      return (outer_rate * x).astype(x.dtype) if is_large else x

    return optax.chain(
      local,
      transforms.mean_of_senders(
        compressor, axis_name=axis_name, memory=memory, server=server
      ),
      optax.stateless(lambda x, _: jax.tree.map_with_path(scale_large, x)),
    )

  def update(updates, state, params=None, **extra):
    return for_tree(updates).update(updates, state, params, **extra)

  tx = optax.GradientTransformationExtraArgs(
    lambda params: for_tree(params).init(params), update
  )
  return transforms.step_ahead(tx)


def majority_vote(
  inner: optax.GradientTransformation,
  learning_rate: optax.ScalarOrSchedule,
  *,
  axis_name: str,
  server: memories.Memory | None = None,
) -> optax.GradientTransformationExtraArgs:
  """Steps in the direction that the optimizers of most workers vote for.

      u_w = inner's step;   x <- x + lr sign(sum_w sign(u_w))

  With SGD and momentum this is `signum`, and with Muon it is SignMuon. Use it for
  one bit per entry without a residual. On skewed data the majority overrules a
  minority with large gradients. Entries with a tie do not move.

  Args:
    inner: the optimizer, such as `transforms.muon_adamw(1.0)`. Only the signs of
      its updates count, so its own learning rate can be any positive constant.
      Every worker keeps its own state.
    learning_rate: lr, the length of the step of every entry; a float or a schedule.
    axis_name: the name of the workers' axis.
    server: None, or `memories.residual()` for link bytes that do not grow with
      the number of workers; see `transforms.vote_majority`.

  Returns:
    A transform. Sends 1 bit per entry and 4 bytes per leaf, once per step. State:
    that of `inner`.

  >>> tx = majority_vote(optax.adam(1.0), optax.linear_schedule(0.1, 0.0, 200), axis_name='workers')
  >>> x = jnp.zeros(3)
  >>> state = jax.vmap(tx.init)(x)
  >>> update = jax.jit(jax.vmap(tx.update, axis_name='workers'))
  >>> for _ in range(200):  # the workers' minima are at 0, 1 and 8
  ...   updates, state = update(x - jnp.array([0.0, 1.0, 8.0]), state, x)
  ...   x = x + updates
  >>> print(x.round(1))  # the median, not the mean
  [1. 1. 1.]

  Reference: Bernstein et al., "signSGD with Majority Vote is Communication
    Efficient And Fault Tolerant", arXiv 1810.05291; SignMuon, arXiv 2605.16311.
  """
  return optax.chain(
    _local('majority_vote', inner),
    transforms.vote_majority(axis_name=axis_name, server=server),
    optax.scale_by_learning_rate(learning_rate, flip_sign=False),
  )


def gossip(
  inner: optax.GradientTransformation,
  topology: topologies.Topology,
  compressor: compressors.CompressorOrPolicy | None = None,
  *,
  axis_name: str,
  consensus_rate: float | None = None,
  seed: int = 0,
) -> optax.GradientTransformationExtraArgs:
  """Steps with each worker's optimizer, then averages the model with neighbors.

      y_i = x_i + inner's step
      without a compressor   x_i = sum_j W[i, j] y_j
      with one               h_i <- h_i + C(y_i - h_i);   x_i = y_i + g sum_j W[i, j] (h_j - h_i)

  With SGD these are `dsgd` and `choco_sgd`. Use it where a worker can reach only
  a few others. The workers' models differ: evaluate their mean.

  Args:
    inner: the optimizer, such as `transforms.muon_adamw`. Every worker keeps its
      own state.
    topology: W. With a compressor it must not change over time.
    compressor: C, a compressor or a policy; None to send the whole model.
    axis_name: the name of the workers' axis.
    consensus_rate: g, in (0, 1], with a compressor only. 0.8 suits
      `compressors.scaled_sign()` on a ring; sparse messages need less.
    seed: the seed of random compressors.

  Returns:
    A transform that needs `params`. Sends the model, or one payload, to each
    neighbor per step. State: that of `inner`, and with a compressor two float32
    copies of the model.

  Raises:
    ValueError: only one of `compressor` and `consensus_rate`.

  >>> adam = optax.adam(optax.linear_schedule(0.1, 0.0, 400))
  >>> tx = gossip(adam, topologies.ring(4), compressors.scaled_sign(), axis_name='workers',
  ...   consensus_rate=0.8)
  >>> x = jnp.arange(8.0).reshape(4, 2)
  >>> state = jax.vmap(tx.init)(x)
  >>> update = jax.jit(jax.vmap(tx.update, axis_name='workers'))
  >>> for _ in range(400):  # every worker minimizes |x - (1, 3)|^2 / 2
  ...   updates, state = update(x - jnp.array([[1.0, 3.0]]), state, x)
  ...   x = x + updates
  >>> print(x.mean(0).round(1))
  [1. 3.]

  Reference: Lian et al., arXiv 1705.09056; Koloskova, Stich, Jaggi, arXiv
    1902.00340; both with any optimizer in place of SGD.
  """
  checks.transform('gossip: inner', inner)
  if compressor is not None and consensus_rate is not None:
    mix = transforms.mix_compressed(
      topology,
      compressor,
      axis_name=axis_name,
      consensus_rate=consensus_rate,
      seed=seed,
    )
  elif compressor is None and consensus_rate is None:
    mix = transforms.mix_neighbors(topology, axis_name=axis_name)
  else:
    raise ValueError(
      'gossip: compressor and consensus_rate must be given together, got '
      f'{compressor!r} and {consensus_rate!r}'
    )
  return optax.chain(inner, mix)


def _local(
  name: str, inner: optax.GradientTransformation
) -> optax.GradientTransformation:
  """Returns an optimizer whose state stays while its worker is inactive."""
  return transforms.only_when_active(checks.transform(f'{name}: inner', inner))

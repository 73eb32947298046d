"""Methods with a momentum of their own: scaled with the rate, or adapted to sparse messages."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax

from jax_dsgd import collectives, compressors, memories, transforms
from jax_dsgd._internal import checks, leaves
from jax_dsgd._internal.leaves import PyTree


def scaled_momentum_sgd(
  learning_rate: optax.ScalarOrSchedule, *, axis_name: str, scale: float
) -> optax.GradientTransformationExtraArgs:
  """Averages gradients, with a momentum that follows the learning rate.

      b_t = 1 - scale (max_{s <= t} lr_s)^(2/3);   p <- b_t p - lr_t mean_w g_w;   x <- x + p

  Use it to reach flat minima in the fewest steps. The rule of the paper is for
  a constant rate. Under a schedule the momentum therefore follows the largest
  rate so far, and does not grow during a decay, which is there to remove noise:
  with the current rate, b would go to 1. On noisy quadratics with a cosine decay
  from b = 0.9 the final loss was then ten times as large.

  Args:
    learning_rate: lr, a float or a schedule over steps.
    axis_name: the name of the workers' axis.
    scale: a constant of the problem. If b is the best momentum at one rate,
      then `(1 - b) / lr^(2/3)` is the scale for all rates.

  Returns:
    A transform. Sends each gradient entry once per step, in its own dtype.
    State: p, 4 bytes per entry.

  Raises:
    ValueError: a scale that is not positive.

  >>> tx = scaled_momentum_sgd(0.125, axis_name='workers', scale=1.0)  # momentum 0.75
  >>> x = jnp.zeros(4)
  >>> state = jax.vmap(tx.init)(x)
  >>> update = jax.jit(jax.vmap(tx.update, axis_name='workers'))
  >>> for _ in range(100):  # worker w minimizes (x - w)^2 / 2
  ...   updates, state = update(x - jnp.arange(4.0), state, x)
  ...   x = x + updates
  >>> print(x.round(1))
  [1.5 1.5 1.5 1.5]

  Reference: Cowsik, Can, Glorioso, "Flatter, faster: scaling momentum for
    optimal speedup of SGD", arXiv 2210.16400.
  """
  scale = checks.number('scaled_momentum_sgd: scale', scale, above=0)
  tx = optax.chain(
    transforms.mean_over(axis_name),
    # Before the momentum, so that old gradients keep the rate of their own
    # step.
    optax.scale_by_learning_rate(learning_rate),
    _scaled_heavy_ball(learning_rate, scale),
  )
  return transforms.skip_empty(tx, axis_name=axis_name)


def dgc_sgd(
  learning_rate: optax.ScalarOrSchedule,
  fraction: float = 0.001,
  *,
  axis_name: str,
  momentum: float = 0.9,
  warmup: Sequence[float] = (),
  warmup_steps: int = 0,
  server: memories.Memory | None = None,
) -> optax.GradientTransformationExtraArgs:
  """Sends the largest entries of accumulated velocities, and clears what was sent.

      v_w <- m v_w + lr g_w;   a_w <- a_w + v_w;   c_w = top_k(a_w);   x <- x - mean_w c_w
      a_w and v_w <- 0 where sent

  Use deep gradient compression for very sparse messages and workers with like
  data. On heterogeneous data it settles away from the optimum: entries that are
  sent often lose their momentum, and entries that wait keep it.

  Args:
    learning_rate: lr, a float or a schedule over steps. The memories hold
      updates.
    fraction: the fraction of the entries of each leaf that are sent after the
      warm-up.
    axis_name: the name of the workers' axis.
    momentum: m, in (0, 1).
    warmup: the fractions before that, each for the same number of steps; the
      paper has (0.25, 0.0625, 0.015625, 0.004), one epoch each.
    warmup_steps: the steps of the whole warm-up.
    server: None, or `memories.residual()` for link bytes that do not grow with
      the number of workers; see `transforms.compressed_mean`.

  Returns:
    A transform. Sends the fraction's values of 4 bytes and their indices of 2
    bytes (4 bytes for leaves of more than 65,536 entries) per step. State: a
    and v, 8 bytes per entry; there is no other momentum.

  Raises:
    ValueError: warm-up fractions without steps, or steps without fractions.

  >>> tx = dgc_sgd(0.01, 0.2, axis_name='workers')
  >>> x = jnp.zeros((5, 5))
  >>> state = jax.vmap(tx.init)(x)
  >>> update = jax.jit(jax.vmap(tx.update, axis_name='workers'))
  >>> for _ in range(500):  # all workers minimize |x - [0, 1, 2, 3, 4]|^2 / 2
  ...   updates, state = update(x - jnp.arange(5.0)[None], state, x)
  ...   x = x + updates
  >>> print(x[0].round(1))
  [0. 1. 2. 3. 4.]

  Reference: Lin, Han, Mao, Wang, Dally, "Deep Gradient Compression", arXiv
    1712.01887; chain `optax.clip_by_global_norm` before it for its local
    clipping.
  """
  checks.integer('dgc_sgd: warmup_steps', warmup_steps, at_least=0)
  if bool(warmup) != (warmup_steps > 0):
    raise ValueError(
      f'dgc_sgd: warmup and warmup_steps must be given together, got {warmup!r} and {warmup_steps}'
    )

  def stage(count: jax.Array) -> jax.Array:
    """Returns the index of the mean to use at a step."""
    warmup_stage = count * len(warmup) // max(warmup_steps, 1)
    return jnp.where(count < warmup_steps, warmup_stage, len(warmup))

  # One mean per fraction; all share one memory.
  means = [
    transforms.compressed_mean(
      compressors.top_k(f),
      axis_name=axis_name,
      memory=memories.momentum_correction(momentum),
      server=server,
    )
    for f in (*warmup, fraction)
  ]
  mean = transforms.stages(means, stage) if warmup else means[0]
  return optax.chain(optax.scale_by_learning_rate(learning_rate), mean)


def synchronous_dgs(
  learning_rate: optax.ScalarOrSchedule,
  fraction: float = 0.01,
  *,
  axis_name: str,
  momentum: float = 0.7,
  server: memories.Memory | None = None,
) -> optax.GradientTransformationExtraArgs:
  """Sends the largest entries of a momentum that does not decay while entries wait.

      u_w <- m u_w + lr g_w;   c_w = top_k(u_w);   x <- x - mean_w c_w
      u_w <- u_w / m where not sent

  This is the worker's side of DGS in a synchronous mean; `servers.dgs` is the
  asynchronous method, whose server sends sparse answers. Use it where memory
  for a second buffer is short. With fraction 1 and one worker it is heavy-ball
  momentum. On heterogeneous data it settles away from the optimum: an entry
  that is sent often counts up to 1 / (1 - m) times as much as one that waits.

  Args:
    learning_rate: lr, a float or a schedule over steps. The memory holds
      updates.
    fraction: the fraction of the entries of each leaf that are sent.
    axis_name: the name of the workers' axis.
    momentum: m, in (0, 1).
    server: None, or `memories.residual()` for link bytes that do not grow with
      the number of workers; see `transforms.compressed_mean`.

  Returns:
    A transform. Sends `fraction n` values of 4 bytes and their indices of 2
    bytes (4 bytes for leaves of more than 65,536 entries) per step. State: u, 4
    bytes per entry; there is no other momentum.

  >>> tx = synchronous_dgs(0.01, 0.2, axis_name='workers')
  >>> x = jnp.zeros((5, 5))
  >>> state = jax.vmap(tx.init)(x)
  >>> update = jax.jit(jax.vmap(tx.update, axis_name='workers'))
  >>> for _ in range(500):  # worker w minimizes |x - eye[w]|^2 / 2
  ...   updates, state = update(x - jnp.eye(5), state, x)
  ...   x = x + updates
  >>> print(x[0].round(1))
  [0.2 0.2 0.2 0.2 0.2]

  Reference: Yan, Xiao, Chen, Zhou, Wu, arXiv 1910.10929 (m about 0.7 and 1 %
    there). In its code the fraction follows the rate, 0.01 lr / lr_0; here it
    is constant, as payloads have static shapes.
  """
  mean = transforms.compressed_mean(
    compressors.top_k(fraction),
    axis_name=axis_name,
    memory=memories.momentum_residual(momentum),
    server=server,
  )
  return optax.chain(optax.scale_by_learning_rate(learning_rate), mean)


class _HeavyBallState(NamedTuple):
  count: jax.Array  # steps so far, int32
  largest_rate: jax.Array  # the largest learning rate so far
  momentum: PyTree  # p, float32


def _scaled_heavy_ball(
  learning_rate: optax.ScalarOrSchedule, scale: float
) -> optax.GradientTransformation:
  """Computes `p <- b_t p + u`, where b_t belongs to the largest rate so far."""

  def init(params):
    state = _HeavyBallState(
      count=jnp.zeros((), jnp.int32),
      largest_rate=jnp.zeros(()),
      momentum=leaves.zeros(params),
    )
    return collectives.vary_like_any(state, params)

  def update(updates, state, params=None):
    rate = (
      learning_rate(state.count) if callable(learning_rate) else learning_rate
    )
    largest_rate = jnp.maximum(state.largest_rate, rate).astype(
      state.largest_rate.dtype
    )
    b = transforms.momentum_from_learning_rate(largest_rate, scale=scale)
    momentum = jax.tree.map(
      lambda p, u: (b * p + u).astype(p.dtype), state.momentum, updates
    )
    new_state = _HeavyBallState(
      count=state.count + 1, largest_rate=largest_rate, momentum=momentum
    )
    return optax.tree.cast_like(momentum, updates), new_state

  return optax.GradientTransformation(init, update)

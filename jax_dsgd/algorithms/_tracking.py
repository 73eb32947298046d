"""Gossip on heterogeneous data: methods that remove or reduce the bias of decentralized SGD."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import optax

from jax_dsgd import topologies, transforms
from jax_dsgd._internal import checks


def gradient_tracking(
  learning_rate: optax.ScalarOrSchedule,
  topology: topologies.Topology,
  *,
  axis_name: str,
) -> optax.GradientTransformationExtraArgs:
  """Steps along an estimate of the mean gradient that neighbors improve.

      x_i <- sum_j W[i, j] x_j - lr y_i;   y_i <- sum_j W[i, j] y_j + g_i' - g_i

  Use it on heterogeneous data: a constant rate reaches the optimum, which
  `dsgd` does not.

  Args:
    learning_rate: lr, a float or a schedule over steps.
    topology: W, doubly stochastic.
    axis_name: the name of the workers' axis.

  Returns:
    A transform that needs `params`. Sends the model and y once to each neighbor
    per step. State: one float32 copy of the model.

  Raises:
    ValueError: a topology that is not doubly stochastic.

  >>> tx = gradient_tracking(0.1, topologies.ring(4), axis_name='workers')
  >>> x = jnp.zeros(4)
  >>> state = jax.vmap(tx.init)(x)
  >>> update = jax.jit(jax.vmap(tx.update, axis_name='workers'))
  >>> for _ in range(200):  # worker w minimizes (x - w)^2 / 2
  ...   updates, state = update(x - jnp.arange(4.0), state, x)
  ...   x = x + updates
  >>> print(x.round(1))
  [1.5 1.5 1.5 1.5]

  Reference: Di Lorenzo, Scutari, "NEXT", arXiv 1602.00591; Nedic, Olshevsky,
    Shi, arXiv 1607.03218.
  """
  _require_doubly_stochastic('gradient_tracking: topology', topology)
  return momentum_tracking(
    learning_rate, topology, axis_name=axis_name, momentum=None
  )


def momentum_tracking(
  learning_rate: optax.ScalarOrSchedule,
  topology: topologies.Topology,
  *,
  axis_name: str,
  momentum: float | None = 0.9,
) -> optax.GradientTransformationExtraArgs:
  """Steps along an estimate of the mean momentum that neighbors improve.

      u_i <- b u_i + g_i;   x_i <- sum_j W[i, j] x_j - lr (u_i - c_i)
      c_i <- sum_j W[i, j] (c_j - u_j) + u_i

  Use it for momentum on heterogeneous data: its convergence rate does not
  depend on how the data are distributed. The mean over workers is heavy ball on
  the mean gradient, and sum_i c_i = 0.

  Args:
    learning_rate: lr, a float or a schedule over steps.
    topology: W, doubly stochastic.
    axis_name: the name of the workers' axis.
    momentum: b, in [0, 1); None for no momentum.

  Returns:
    A transform that needs `params`. Sends the model, and u - c in float32, once
    to each neighbor per step. State: u and c, 8 bytes per entry.

  Raises:
    ValueError: a topology that is not doubly stochastic, a momentum outside [0,
      1).

  >>> tx = momentum_tracking(0.05, topologies.ring(4), axis_name='workers', momentum=0.5)
  >>> x = jnp.zeros(4)
  >>> state = jax.vmap(tx.init)(x)
  >>> update = jax.jit(jax.vmap(tx.update, axis_name='workers'))
  >>> for _ in range(200):  # worker w minimizes (x - w)^2 / 2
  ...   updates, state = update(x - jnp.arange(4.0), state, x)
  ...   x = x + updates
  >>> print(x.round(1))
  [1.5 1.5 1.5 1.5]

  Reference: Takezawa, Bao, Niwa, Sato, Yamada, "Momentum Tracking: Momentum
    Acceleration for Decentralized Deep Learning on Heterogeneous Data", arXiv
    2209.15505. There c and u begin at (g_i - mean g) / (1 - b), by one
    all-reduce; here at 0. Both sum to 0.
  """
  _require_doubly_stochastic('momentum_tracking: topology', topology)
  trace = optax.identity()
  if momentum is not None:
    checks.number('momentum_tracking: momentum', momentum, at_least=0, below=1)
    trace = optax.trace(momentum)
  mix = transforms.mix_neighbors(topology, axis_name=axis_name)
  return optax.chain(
    trace,
    transforms.track_gradients(mix),
    optax.scale_by_learning_rate(learning_rate),
    transforms.before_step(mix),
  )


def exact_diffusion(
  learning_rate: optax.ScalarOrSchedule,
  topology: topologies.Topology,
  *,
  axis_name: str,
) -> optax.GradientTransformationExtraArgs:
  """Corrects each step by what the last average with neighbors changed.

      y_i <- x_i - lr g_i;   x_i <- sum_j W[i, j] (y_j + x_j - y_j of the last step)

  Use it on heterogeneous data to reach the optimum with half the messages of
  `gradient_tracking`. It is also known as D2.

  Args:
    learning_rate: lr, a float or a schedule over steps.
    topology: W, symmetric, fixed in time, with no eigenvalue below -1/3.
    axis_name: the name of the workers' axis.

  Returns:
    A transform that needs `params`. Sends the model once to each neighbor per
    step. State: one copy of the model.

  Raises:
    ValueError: a topology that is not symmetric, varies in time or has a
      smaller eigenvalue.

  >>> tx = exact_diffusion(0.1, topologies.ring(4), axis_name='workers')
  >>> x = jnp.zeros(4)
  >>> state = jax.vmap(tx.init)(x)
  >>> update = jax.jit(jax.vmap(tx.update, axis_name='workers'))
  >>> for _ in range(200):  # worker w minimizes (x - w)^2 / 2
  ...   updates, state = update(x - jnp.arange(4.0), state, x)
  ...   x = x + updates
  >>> print(x.round(1))
  [1.5 1.5 1.5 1.5]

  Reference: Yuan, Ying, Zhao, Sayed, "Exact diffusion for distributed
    optimization and learning", arXiv 1702.05122 (with `(I + W) / 2`); Tang,
    Lian, Yan, Zhang, Liu, "D2", arXiv 1803.07068.
  """
  if not topology.symmetric or topology.period > 1:
    raise ValueError(
      'exact_diffusion: topology must be symmetric and fixed in time, got '
      f'{topology.name!r} of period {topology.period}'
    )
  smallest = np.linalg.eigvalsh(topology.matrix())[0]
  if smallest < -1 / 3 - 1e-9:
    raise ValueError(
      'exact_diffusion: topology must have no eigenvalue below -1/3 (as (I + W) / 2 has none), got '
      f'{topology.name!r} with {smallest:.3f}'
    )
  return optax.chain(
    optax.sgd(learning_rate),
    transforms.correct_diffusion(
      transforms.mix_neighbors(topology, axis_name=axis_name)
    ),
  )


def decent_lam(
  learning_rate: optax.ScalarOrSchedule,
  topology: topologies.Topology,
  *,
  axis_name: str,
  momentum: float = 0.9,
) -> optax.GradientTransformationExtraArgs:
  """Applies momentum to the whole displacement of a gossip step, averaging included.

      d_i = x_i - sum_j W[i, j] (x_j - lr g_j);   m_i <- b m_i + d_i;   x_i <- x_i - m_i

  Use it for momentum with large batches: it does not amplify the bias of DSGD,
  as momentum in `dsgd` does. The bias itself stays.

  Args:
    learning_rate: lr, a float or a schedule over steps.
    topology: W.
    axis_name: the name of the workers' axis.
    momentum: b, the decay of m.

  Returns:
    A transform that needs `params`. Sends the model once to each neighbor per
    step. State: m, one copy of the model.

  >>> tx = decent_lam(0.02, topologies.ring(4), axis_name='workers')
  >>> x = jnp.zeros(4)
  >>> state = jax.vmap(tx.init)(x)
  >>> update = jax.jit(jax.vmap(tx.update, axis_name='workers'))
  >>> for _ in range(300):  # worker w minimizes (x - w)^2 / 2
  ...   updates, state = update(x - jnp.arange(4.0), state, x)
  ...   x = x + updates
  >>> print(x.round(1))
  [1.5 1.5 1.5 1.5]

  Reference: Yuan, Chen, Huang, Zhang, Pan, Xu, Yin, "DecentLaM: Decentralized
    Momentum SGD for Large-batch Deep Training", arXiv 2104.11981. There m adds
    up d / lr, and the step is lr m (checked against the code of Momentum
    Tracking, arXiv 2209.15505). With a constant rate this is the same.
    Under a schedule, each d keeps the rate of its own step here; there all of m
    is scaled by the current rate. So here the steps follow a falling rate with
    a delay of about 1 / (1 - b) steps, and a rate of 0 is allowed.
  """
  mix = transforms.mix_neighbors(topology, axis_name=axis_name)
  return optax.chain(
    optax.scale_by_learning_rate(learning_rate), mix, optax.trace(momentum)
  )


def qg_dsgdm(
  learning_rate: optax.ScalarOrSchedule,
  topology: topologies.Topology,
  *,
  axis_name: str,
  momentum: float = 0.9,
) -> optax.GradientTransformationExtraArgs:
  """Runs decentralized SGD with a momentum of the averaged models' displacements.

      x' = mix(x - lr (g + b m));   m <- b m + (1 - b) (x - x') / lr

  Use quasi-global momentum for deep learning on heterogeneous data: the
  momentum approximates that of the mean model, at no extra communication.

  Args:
    learning_rate: lr, a float or a schedule over steps.
    topology: W, with which `mix` averages.
    axis_name: the name of the workers' axis.
    momentum: b, in [0, 1).

  Returns:
    A transform that needs `params`. Sends the model once to each neighbor per
    step. State: m, 4 bytes per entry.

  >>> tx = qg_dsgdm(0.1, topologies.ring(4), axis_name='workers')
  >>> x = jnp.zeros(4)
  >>> state = jax.vmap(tx.init)(x)
  >>> update = jax.jit(jax.vmap(tx.update, axis_name='workers'))
  >>> for _ in range(300):  # worker w minimizes (x - w)^2 / 2
  ...   updates, state = update(x - jnp.arange(4.0), state, x)
  ...   x = x + updates
  >>> print(x.round(1))
  [1.5 1.4 1.6 1.5]

  Reference: Lin, Karimireddy, Stich, Jaggi, "Quasi-Global Momentum:
    Accelerating Decentralized Deep Learning on Heterogeneous Data", arXiv
    2102.04761.
  """
  mix = transforms.mix_neighbors(topology, axis_name=axis_name)
  return transforms.quasi_global_momentum(mix, learning_rate, momentum=momentum)


def lazy_dual_ascent(
  topology: topologies.Topology,
  *,
  axis_name: str,
  convexity: float,
  smoothness: float,
  inner_steps: int = 10,
  rounds: int = 1,
  lazy: float = 0.0,
) -> optax.GradientTransformationExtraArgs:
  """Solves the dual problem by accelerated ascent, and sends only models that changed.

      t_i = about argmin f_i(t) - <x_i, t>     by `inner_steps` gradient steps from the last t_i
      x   <- x - (m / l_max) (I - W) t         accelerated; see `transforms.ascend_dual`

  Use it for strongly convex losses. This is DLAG, or MDLAG with several rounds;
  with exact inner solutions and lazy = 0 it is SSDA, or MSDA with several
  rounds. A fixed number of inner steps, started from the last solution, is
  enough if it is not too small. Tried on quadratics of condition number 10, 5
  inner steps need no more dual steps than exact solutions, 3 need 1.6 times as
  many, and 2 diverge; of condition number 100, 20 are enough and 10 diverge.
  Too large a `lazy` diverges as well.

  Args:
    topology: W, symmetric and fixed in time.
    axis_name: the name of the workers' axis.
    convexity: m > 0, the strong convexity of every worker's loss.
    smoothness: the smoothness of every worker's loss.
    inner_steps: gradients per dual step.
    rounds: rounds of Chebyshev gossip per dual step; about `1 / sqrt(gap)` for
      MSDA.
    lazy: how much a model may change without being sent, see
      `transforms.ascend_dual`.

  Returns:
    A transform that needs `params` and `grad_fn`. Sends the model once to each
    neighbor per dual step if it has changed enough, and again in each further
    round. State: four float32 copies of the model.

  Raises:
    ValueError: a topology that is not symmetric or varies in time, constants
      out of range.

  >>> ring = topologies.ring(4)
  >>> tx = lazy_dual_ascent(ring, axis_name='workers', convexity=1.0, smoothness=2.0)
  >>> def step(x, state, target):  # worker w minimizes (x - w)^2 / 2
  ...   gradient = jax.grad(lambda x: (x - target) ** 2 / 2)
  ...   gradients, grad_fn = transforms.gradients_of(gradient, x)
  ...   updates, state = tx.update(gradients, state, x, grad_fn=grad_fn)
  ...   return x + updates, state
  >>> x = jnp.zeros(4)
  >>> state = jax.vmap(tx.init)(x)
  >>> step = jax.jit(jax.vmap(step, axis_name='workers'))
  >>> for _ in range(50):
  ...   x, state = step(x, state, jnp.arange(4.0))
  >>> print(x.round(1))
  [1.5 1.5 1.5 1.5]

  Reference: Liu, Sun, Yin, "Decentralized Learning with Lazy and Approximate
    Dual Gradients", arXiv 2008.01748. Names and weights of the lazy rule were
    not checked against the paper.
  """
  weights: Sequence[float] = (
    (1.0,) if rounds == 1 else transforms.chebyshev(topology, rounds)
  )
  return transforms.ascend_dual(
    topology,
    axis_name=axis_name,
    convexity=convexity,
    smoothness=smoothness,
    inner_steps=inner_steps,
    rounds=weights,
    lazy=lazy,
  )


def _require_doubly_stochastic(
  where: str, topology: topologies.Topology
) -> None:
  """Refuses a topology that changes the mean over workers."""
  topologies.require_topology(where, topology)
  if not topology.doubly_stochastic:
    raise ValueError(
      f'{where} must be doubly stochastic, got {topology.name!r}'
    )

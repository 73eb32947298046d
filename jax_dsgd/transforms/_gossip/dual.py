"""Decentralized optimization in the dual: prices make the workers' own solutions agree."""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Sequence
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jax_dsgd import collectives, compressors, exchange, memories, topologies
from jax_dsgd._internal import checks, leaves
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.transforms._base import first_row
from jax_dsgd.transforms._base.grad_fn import require_grad_fn


class DualState(NamedTuple):
  """The state of `ascend_dual`."""

  price: PyTree  # x, the dual variable, float32; sums to 0 over workers
  # y, the dual variable after the last ascent step, before momentum, float32
  ascended: PyTree
  steps: jax.Array  # squared norms of the last changes of x, float32 [window]
  # Its references are s, what each worker sent last
  exchange: exchange.ExchangeState

  coupled = ('price', 'ascended')  # See `membership`


def chebyshev(topology: topologies.Topology, rounds: int) -> tuple[float, ...]:
  """Returns the weights that make several rounds of mixing fastest.

      y_1 = W x;   y_{k+1} = y_{k-1} + weight_k (W y_k - y_{k-1})

  With these weights, y_k is the Chebyshev polynomial of W that is smallest on
  [-s, s], where the eigenvalues of W other than 1 are; s = |lambda_2|. Then `1
  / sqrt(gap)` rounds shrink the differences between workers by a constant
  factor; plain rounds need `1 / gap`.

  Args:
    topology: W, symmetric, of period 1.
    rounds: how many rounds, >= 1.

  Returns:
    One weight per round.

  Raises:
    ValueError: a topology that is not symmetric or changes over time, rounds
      below 1.

  >>> [round(a, 3) for a in chebyshev(topologies.ring(8), 3)]
  [1.0, 1.479, 1.315]

  Reference: Scaman, Bach, Bubeck, Lee, Massoulie, "Optimal Algorithms for
    Smooth and Strongly Convex Distributed Optimization in Networks", arXiv
    1702.08704.
  """
  _require_symmetric('chebyshev', topology)
  rounds = checks.integer('chebyshev: rounds', rounds)
  s = 1 - topology.spectral_gap()
  if s <= 0:
    return (1.0,) * rounds  # one round is already the exact mean

  # weight_k = 2 T_k(1/s) / (s T_{k+1}(1/s)). Use ratios of successive T_k, as
  # T_k itself overflows.
  weights = [1.0]
  ratio = s  # T_0(1/s) / T_1(1/s)
  for _ in range(rounds - 1):
    ratio = 1 / (2 / s - ratio)
    weights.append(2 * ratio / s)
  return tuple(weights)


def ascend_dual(
  topology: topologies.Topology,
  *,
  axis_name: str,
  convexity: float,
  smoothness: float,
  inner_steps: int,
  rounds: Sequence[float] = (1.0,),
  lazy: float = 0.0,
  window: int = 10,
) -> optax.GradientTransformationExtraArgs:
  """Solves the dual problem by accelerated ascent.

  Each worker solves its own problem at a price x_i, and the prices make the
  solutions t_i agree:

      t_i = argmin_t f_i(t) - <x_i, t>         approximately, see `inner_steps`
      s_i = t_i, if |t_i - s_i|^2 > lazy mean_{d < window} |x_d' - x_d|^2         s_i is sent
      y_i' = x_i - (m / l_max) sum_j L[i, j] s_j
      x_i' = y_i' + b (y_i' - y_i)

  with L = I - P(W), where P is the polynomial of `rounds`; l_max and l_2, the
  largest and the smallest positive eigenvalue of L; m = convexity, b = (q - 1)
  / (q + 1) and q^2 = (smoothness / convexity) (l_max / l_2). Use it for
  strongly convex problems.

  Args:
    topology: W, symmetric, of period 1.
    axis_name: the workers' axis.
    convexity: m > 0, the strong convexity of every f_i.
    smoothness: the smoothness of every f_i, >= m.
    inner_steps: accelerated gradient steps, from the last t_i, per dual step.
      With too few of them the method diverges, see the reference.
    rounds: see `mix_neighbors`; `chebyshev(topology, k)` for k about `1 /
      sqrt(gap)` is MSDA.
    lazy: how much t_i may change before it is sent again, relative to the last
      dual steps. 0 sends every change.
    window: how many dual steps the lazy rule averages over.

  Returns:
    A transform that needs `params` (t_i) and `grad_fn` (see `gradients_of`),
    and takes all gradients itself.
    Sends the model to each neighbor once if the worker sends, and again in each
    further round. State: 4 float32 copies of the model.

  Raises:
    ValueError: a topology that is not symmetric or changes over time, constants
      that are not 0 < convexity <= smoothness, inner_steps or window below 1,
      lazy < 0, no params, no grad_fn.

  >>> from jax_dsgd import transforms
  >>> tx = ascend_dual(
  ...   topologies.complete(2), axis_name='workers', convexity=1, smoothness=1, inner_steps=1)
  >>> def step(t, state, center):  # f_i(t) = (t - center_i)^2 / 2
  ...   gradients, grad_fn = transforms.gradients_of(lambda t: t - center, t)
  ...   updates, state = tx.update(gradients, state, t, grad_fn=grad_fn)
  ...   return t + updates, state
  >>> t = jnp.zeros(2)
  >>> state = jax.vmap(tx.init)(t)
  >>> for _ in range(2):
  ...   t, state = jax.vmap(step, axis_name='workers')(t, state, jnp.array([0.0, 4.0]))
  >>> t.tolist()  # the minimum of the sum of f_i
  [2.0, 2.0]

  Reference: Liu, Sun, Yin, "Decentralized Learning with Lazy and Approximate
    Dual Gradients", arXiv 2008.01748, on SSDA and MSDA of Scaman et al., arXiv
    1702.08704. The weights of the lazy rule were not checked against the paper:
    here all steps of the window count equally.
  """
  _require_symmetric('ascend_dual', topology)
  checks.integer('ascend_dual: inner_steps', inner_steps)
  checks.integer('ascend_dual: window', window)
  checks.number('ascend_dual: lazy', lazy, at_least=0)
  step_size, momentum = _ascent_constants(
    topology, rounds, convexity, smoothness
  )
  memory = memories.reference()
  channel = exchange.mixing_channel(
    topology,
    compressors.identity(),
    axis_name=axis_name,
    rounds=rounds,
    relative=True,
  )

  def init(params):
    sent = leaves.communicated(params)
    return DualState(
      price=leaves.zeros(sent),
      ascended=leaves.zeros(sent),
      steps=collectives.vary_like_any(jnp.zeros(window), params),
      exchange=exchange.init(params, memory=memory, channel=channel, seed=0),
    )

  def update(updates, state, params=None, *, grad_fn=None, **extra):
    grad_fn = require_grad_fn('ascend_dual', updates, params, grad_fn)
    old_solution = leaves.communicated(params)
    collectives.require_varying(old_solution, axis_name)

    # Solve the inner problem at the current price.
    inner_gradient = _inner_gradient(grad_fn, params, state.price)
    solution = _minimize(
      inner_gradient, old_solution, convexity, smoothness, inner_steps
    )

    # Send the solution if it changed enough. Then received is -sum_j L[i, j]
    # s_j.
    def changed_enough(squared_norm, count):
      return squared_norm > lazy * jnp.mean(state.steps)

    _, received, exchange_state = exchange.update(
      solution,
      state.exchange,
      memory=memory,
      channel=channel,
      trigger=changed_enough,
    )

    # Ascend, with momentum.
    ascended = jax.tree.map(
      lambda x, r: x + step_size * r, state.price, received
    )
    price = jax.tree.map(
      lambda y, old_y: y + momentum * (y - old_y), ascended, state.ascended
    )

    change = leaves.squared_norm(jax.tree.map(jnp.subtract, price, state.price))
    new_state = DualState(
      price=price,
      ascended=ascended,
      steps=state.steps.at[state.exchange.count % window].set(change),
      exchange=exchange_state,
    )
    return leaves.merge(
      jax.tree.map(jnp.subtract, solution, old_solution), updates
    ), new_state

  repair = functools.partial(_repair, topology, rounds, axis_name)
  tx = optax.GradientTransformationExtraArgs(init, update)
  return first_row.repaired(tx, axis_name, repair)


def _repair(
  topology: topologies.Topology,
  rounds: Sequence[float],
  axis_name: str,
  state: DualState,
  is_copy: jax.Array,
) -> DualState:
  """Makes the prices and the references consistent after a resume from one row."""
  w, vectors = np.linalg.eigh(topology.matrix())
  reduction = vectors * (_polynomial(w, rounds) - 1) @ vectors.T
  prices = state.price, state.ascended
  price, ascended = first_row.summing_to_zero(prices, is_copy, axis_name)
  sent = first_row.consistent_references(
    state.exchange, is_copy, axis_name, reduction
  )
  return state._replace(price=price, ascended=ascended, exchange=sent)


def _inner_gradient(
  grad_fn: Callable[[PyTree], PyTree], params: PyTree, price: PyTree
) -> Callable[[PyTree], PyTree]:
  """Returns the gradient of f_i(t) - <x_i, t> as a function of t, the communicated parameters."""

  def gradient(t):
    gradients = leaves.communicated(grad_fn(leaves.merge(t, params)), t)
    return jax.tree.map(lambda g, x: (g - x).astype(g.dtype), gradients, price)

  return gradient


def _minimize(
  gradient: Callable[[PyTree], PyTree],
  start: PyTree,
  convexity: float,
  smoothness: float,
  steps: int,
) -> PyTree:
  """Returns the point that Nesterov's method reaches from a start."""
  q = math.sqrt(smoothness / convexity)
  solver = optax.sgd(1 / smoothness, momentum=(q - 1) / (q + 1), nesterov=True)

  def step(carry, _):
    point, solver_state = carry
    updates, solver_state = solver.update(gradient(point), solver_state)
    return (optax.apply_updates(point, updates), solver_state), None

  (point, _), _ = jax.lax.scan(step, (start, solver.init(start)), length=steps)
  return point


def _ascent_constants(
  topology: topologies.Topology,
  rounds: Sequence[float],
  convexity: float,
  smoothness: float,
) -> tuple[float, float]:
  """Returns the step size m / l_max and the momentum b of the dual ascent."""
  checks.number('ascend_dual: convexity', convexity, above=0, static=True)
  checks.number(
    'ascend_dual: smoothness', smoothness, at_least=convexity, static=True
  )
  l_max, l_2 = _laplacian_eigenvalues(topology, rounds)
  q = math.sqrt(smoothness / convexity * l_max / l_2)
  return convexity / l_max, (q - 1) / (q + 1)


def _laplacian_eigenvalues(
  topology: topologies.Topology, rounds: Sequence[float]
) -> tuple[float, float]:
  """Returns the largest and the smallest positive eigenvalue of L = I - P(W).

  They are 1 and 1 if P(W) is the exact mean, and for a single worker.
  """
  # Without that of the mean, which is 1
  w = np.linalg.eigvalsh(topology.matrix())[:-1]
  if not w.size:
    return 1.0, 1.0
  mixed = _polynomial(w, rounds)
  return float(np.max(1 - mixed)), float(np.min(1 - mixed))


def _polynomial(w: np.ndarray, rounds: Sequence[float]) -> np.ndarray:
  """Returns P(w), the factor by which the rounds multiply an eigenvector of W."""
  previous = np.ones_like(w)
  mixed = w
  for weight in rounds[1:]:
    following = previous + weight * (w * mixed - previous)
    previous = mixed
    mixed = following
  return mixed


def _require_symmetric(name: str, topology: topologies.Topology) -> None:
  topologies.require_topology(f'{name}: topology', topology)
  if not topology.symmetric or topology.period > 1:
    raise ValueError(
      f'{name}: topology must be symmetric and not change over time, got {topology.name!r} of '
      f'period {topology.period}'
    )

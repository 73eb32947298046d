"""Transforms of a parameter server, for updates that were computed at older parameters."""

from __future__ import annotations

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from jax_dsgd._internal import checks
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.transforms._base.arguments import require_params
from jax_dsgd.transforms._base.control import required_control_field


class DelayedNesterovState(NamedTuple):
  """The state of `delayed_nesterov`."""

  count: jax.Array  # pushes so far, int32
  total: PyTree  # D: the sum of the pushes since the momentum was last updated
  momentum: PyTree  # m


def delayed_nesterov(
  learning_rate: optax.ScalarOrSchedule,
  *,
  workers: int,
  momentum: float = 0.9,
  spread: float = 0.0,
) -> optax.GradientTransformation:
  """Applies Nesterov momentum to pseudo-gradients that arrive from one worker at a time.

      every push        D <- D + d
      every N-th push   m <- b m + D / N;   x <- x - lr ((1 - c N + c) b m + d / N);   D <- 0
      other pushes      x <- x - lr (c b m + d / N)

  With c = 0, N equal pushes are one Nesterov step on their mean.

  Args:
    learning_rate: lr, a float or a schedule over pushes.
    workers: N.
    momentum: b, in [0, 1).
    spread: c, in [0, 1/N]: the part of the momentum that is applied at each
      push.

  Returns:
    A transform of pseudo-gradients, for the server. State: two copies of the
    model.

  Raises:
    ValueError: workers that is not an integer >= 1; a momentum or a spread
      outside its interval.

  >>> tx = delayed_nesterov(1.0, workers=2)
  >>> x = jnp.zeros(())
  >>> state = tx.init(x)
  >>> for _ in range(2):
  ...   updates, state = tx.update(jnp.ones(()), state)
  ...   x = x + updates
  >>> round(float(x), 6)  # like one step of Nesterov momentum: 1 + 0.9
  -1.9

  Reference: Liu, Chhaparia, Douillard, Kale, Rusu, Shen, Szlam, Ranzato,
    "Asynchronous Local-SGD Training for Language Modeling", arXiv 2401.09135,
    as in a public implementation of it.
  """
  workers = checks.integer('delayed_nesterov: workers', workers)
  momentum = checks.number(
    'delayed_nesterov: momentum', momentum, at_least=0, below=1
  )
  spread = checks.number(
    'delayed_nesterov: spread', spread, at_least=0, at_most=1 / workers
  )

  def init(params):
    return DelayedNesterovState(
      count=jnp.zeros((), jnp.int32),
      total=jax.tree.map(jnp.zeros_like, params),
      momentum=jax.tree.map(jnp.zeros_like, params),
    )

  def update(updates, state, params=None):
    # Every N-th push updates the momentum with the mean of the last N.
    is_last = (state.count + 1) % workers == 0
    total = jax.tree.map(jnp.add, state.total, updates)
    new_momentum = jax.tree.map(
      lambda m, d: jnp.where(is_last, momentum * m + d / workers, m),
      state.momentum,
      total,
    )

    rate: Any = (
      learning_rate(state.count) if callable(learning_rate) else learning_rate
    )

    # That push also applies what the pushes before left of the momentum.
    part = jnp.where(is_last, 1 - spread * workers + spread, spread) * momentum
    new_updates = jax.tree.map(
      lambda m, d: -rate * (part * m + d / workers),
      new_momentum,
      updates,
    )
    new_state = DelayedNesterovState(
      count=state.count + 1,
      total=jax.tree.map(lambda d: jnp.where(is_last, 0, d), total),
      momentum=new_momentum,
    )
    return new_updates, new_state

  return optax.GradientTransformation(init, update)


def discount_staleness(
  power: float = 0.5,
) -> optax.GradientTransformationExtraArgs:
  """Scales down stale updates: `u (1 + staleness)^-power`.

  Args:
    power: the exponent, >= 0.

  Returns:
    A transform of updates, for the server, that needs `control.staleness`. No
    state.

  Raises:
    ValueError: a negative power, no `control.staleness`.

  >>> from jax_dsgd import transforms
  >>> tx = discount_staleness(0.5)
  >>> control = transforms.Control(staleness=jnp.array(3))
  >>> tx.update(jnp.array([4.0]), tx.init(None), control=control)[0].tolist()
  [2.0]

  Reference: Xie, Koyejo, Gupta, "Asynchronous Federated Optimization", arXiv
    1903.03934.
  """
  power = checks.number('discount_staleness: power', power, at_least=0)

  def update(updates, state, params=None, **extra):
    staleness = required_control_field(extra, 'staleness', 'discount_staleness')
    scale = (1.0 + staleness) ** -power
    return jax.tree.map(lambda u: (scale * u).astype(u.dtype), updates), state

  return optax.GradientTransformationExtraArgs(optax.init_empty_state, update)


def compensate_delay(strength: float) -> optax.GradientTransformationExtraArgs:
  """Corrects a stale gradient to first order: `g + strength g g (x - x_view)`, for each entry.

  x_view are the parameters at which g was computed. The squared gradient
  approximates the diagonal of the Hessian.

  Args:
    strength: >= 0; with 0 nothing changes.

  Returns:
    A transform of gradients, for the server, that needs `params` and
    `control.view`. No state.

  Raises:
    ValueError: a negative strength, no params, no `control.view`.

  >>> from jax_dsgd import transforms
  >>> tx = compensate_delay(0.5)
  >>> control = transforms.Control(view=jnp.array([1.0]))
  >>> tx.update(jnp.array([2.0]), tx.init(None), jnp.array([3.0]), control=control)[0].tolist()
  [6.0]

  Reference: Zheng et al., "Asynchronous Stochastic Gradient Descent with Delay
    Compensation", arXiv 1609.08326, with a constant strength.
  """
  strength = checks.number('compensate_delay: strength', strength, at_least=0)

  def update(updates, state, params=None, **extra):
    view = required_control_field(extra, 'view', 'compensate_delay')
    require_params('compensate_delay', params)
    corrected = jax.tree.map(
      lambda g, x, x_view: g + strength * g * g * (x - x_view),
      updates,
      params,
      view,
    )
    return corrected, state

  return optax.GradientTransformationExtraArgs(optax.init_empty_state, update)

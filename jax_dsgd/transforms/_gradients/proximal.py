"""Proximal steps and variance reduction: the parts of proximal SVRG."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax

from jax_dsgd import collectives
from jax_dsgd._internal import checks, leaves
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.transforms._base.arguments import require_params
from jax_dsgd.transforms._base.grad_fn import require_grad_fn

Prox = Callable[[PyTree, jax.typing.ArrayLike], PyTree]


def proximal(
  prox: Prox, learning_rate: optax.ScalarOrSchedule
) -> optax.GradientTransformation:
  """Ends a step with a proximal operator: `u' = prox(x + u, lr) - x`.

  At the optimum of `f + h` it does not move. On the workers it decouples the
  operator from the server, which then only adds updates.

  Args:
    prox: `(x, lr) -> argmin_z h(z) + |z - x|^2 / (2 lr)`, on the whole tree.
    learning_rate: lr, a float or a schedule of the step.

  Returns:
    A transform that needs `params`; put it last in a chain. State: a count of
    steps.

  Raises:
    ValueError: no params.

  >>> tx = optax.chain(optax.sgd(0.1), proximal(soft_threshold(1.0), 0.1))
  >>> x = jnp.array([0.05, 1.0])
  >>> [round(float(u), 3) for u in tx.update(jnp.zeros(2), tx.init(x), x)[0]]
  [-0.05, -0.1]

  Reference: Li, Xu, Zhong, Ling, "Make Workers Work Harder: Decoupled
    Asynchronous Proximal Stochastic Gradient Descent", arXiv 1605.06619.
  """

  def init(params):
    count = collectives.vary_like_any(jnp.zeros((), jnp.int32), params)
    return optax.ScaleByScheduleState(count=count)

  def update(updates, state, params=None):
    require_params('proximal', params)
    rate = (
      learning_rate(state.count) if callable(learning_rate) else learning_rate
    )
    new_params = prox(jax.tree.map(jnp.add, params, updates), rate)
    new_updates = jax.tree.map(
      lambda z, x: (z - x).astype(x.dtype), new_params, params
    )
    return new_updates, optax.ScaleByScheduleState(count=state.count + 1)

  return optax.GradientTransformation(init, update)


def soft_threshold(strength: float) -> Prox:
  """Returns the proximal operator of `strength |x|_1`.

  It moves each entry toward 0 by `strength lr`, and stops there.

  Args:
    strength: >= 0.

  Returns:
    A function for `proximal`.

  Raises:
    ValueError: a negative strength.

  >>> [round(float(x), 6) for x in soft_threshold(2.0)(jnp.array([1.0, -1.0, 0.1]), 0.1)]
  [0.8, -0.8, 0.0]
  """
  strength = checks.number('soft_threshold: strength', strength, at_least=0)

  def prox(params: PyTree, rate: jax.typing.ArrayLike) -> PyTree:
    return jax.tree.map(
      lambda x: jnp.sign(x) * jnp.maximum(jnp.abs(x) - strength * rate, 0),
      params,
    )

  return prox


class SvrgState(NamedTuple):
  """The state of `reduce_variance`."""

  count: jax.Array  # steps so far, int32
  snapshot: PyTree  # the parameters at the last snapshot
  full: PyTree  # the gradient over all data at the snapshot


def reduce_variance(
  full_gradient: Callable[[PyTree], PyTree], period: int
) -> optax.GradientTransformationExtraArgs:
  """Reduces the variance of gradients (SVRG): `g(x) - g(snapshot) + full_gradient(snapshot)`.

  Both g use the batch of this step.

  Args:
    full_gradient: from parameters to the gradient over all data.
    period: steps from one snapshot to the next.

  Returns:
    A transform of gradients that needs `params` and `grad_fn`. State: two
    copies of the model.

  Raises:
    ValueError: a period that is not an integer >= 1, no params, no grad_fn.

  >>> from jax_dsgd import transforms
  >>> tx = reduce_variance(lambda x: 2 * x, period=3)
  >>> x = jnp.array([1.0])
  >>> gradients, grad_fn = transforms.gradients_of(lambda x: 2 * x + 0.5, x)  # with noise 0.5
  >>> tx.update(gradients, tx.init(x), x, grad_fn=grad_fn)[0].tolist()
  [2.0]

  Reference: Johnson, Zhang, "Accelerating stochastic gradient descent using
    predictive variance reduction", NIPS 2013; with delays it is DAP-SVRG, arXiv
    1609.06804.
  """
  period = checks.integer('reduce_variance: period', period)

  def init(params):
    return SvrgState(
      count=collectives.vary_like_any(jnp.zeros((), jnp.int32), params),
      snapshot=leaves.model_copy(params),
      full=jax.tree.map(jnp.zeros_like, params),
    )

  def update(updates, state, params=None, *, grad_fn=None, **extra):
    grad_fn = require_grad_fn('reduce_variance', updates, params, grad_fn)

    def keep():
      return state.snapshot, state.full

    def renew():
      full = grad_fn.apply_to(full_gradient, params)
      return collectives.vary_like((params, full), keep())

    # Renew the snapshot and its full gradient every `period` steps.
    snapshot, full = jax.lax.cond(state.count % period == 0, renew, keep)
    reduced = jax.tree.map(
      lambda g, h, f: g - h + f, updates, grad_fn(snapshot), full
    )
    return reduced, SvrgState(
      count=state.count + 1, snapshot=snapshot, full=full
    )

  return optax.GradientTransformationExtraArgs(init, update)

"""Pseudo-gradients in the units of gradients."""

from __future__ import annotations

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from jax_dsgd import collectives
from jax_dsgd.transforms._base.arguments import with_extra_args
from jax_dsgd.transforms._base.schedule import Period


class LocalUnitsState(NamedTuple):
  """The state of `in_local_units`."""

  step: jax.Array  # local steps in the rounds so far, int32
  round: jax.Array  # rounds so far, int32
  inner: Any  # the state of the wrapped transform


def in_local_units(
  tx: optax.GradientTransformation,
  learning_rate: optax.ScalarOrSchedule,
  period: Period,
) -> optax.GradientTransformationExtraArgs:
  """Runs an outer transform on sums of gradients: `v = lr T(delta / lr)`.

  A pseudo-gradient `delta = anchor - params` has the units of the parameters:
  it is about lr times the sum of the gradients of a round. After division by lr
  it does not depend on the local learning rate. So a momentum, as in SlowMo,
  gives rounds of different learning rates equal weights; only the result
  shrinks with lr. Where lr is 0 nothing is divided, and v is 0.

  Args:
    tx: T, an outer transform from gradients to updates (downhill).
    learning_rate: lr, that of the local steps: a float, or a schedule of the
      local step, of which lr is the mean over the steps of the round. A value
      from `optax.inject_hyperparams` is that of the last step.
    period: that of `local_steps`.

  Returns:
    A transform for `outer` of `local_steps`. State: two counters and the state
    of `tx`.

  >>> tx = in_local_units(optax.trace(0.5), 0.1, 4)
  >>> [round(float(x), 6) for x in tx.update(jnp.array([0.2]), tx.init(jnp.zeros(1)))[0]]
  [0.2]
  """
  tx = with_extra_args('in_local_units: tx', tx)

  def init(params):
    state = LocalUnitsState(
      step=jnp.zeros((), jnp.int32),
      round=jnp.zeros((), jnp.int32),
      inner=tx.init(params),
    )
    return collectives.vary_like_any(state, params)

  def update(updates, state, params=None, **extra):
    steps = jnp.maximum(period(state.round), 1) if callable(period) else period
    step = state.step + steps
    rate: Any = learning_rate
    if callable(learning_rate):
      rate = _mean_rate(learning_rate, state.step, steps)

    # If the rate is 0, no step moved.
    divisor = jnp.where(rate == 0, 1, rate)
    gradients = jax.tree.map(lambda u: (u / divisor).astype(u.dtype), updates)
    v, inner = tx.update(gradients, state.inner, params, **extra)
    v = jax.tree.map(lambda v, u: (rate * v).astype(u.dtype), v, updates)
    return v, LocalUnitsState(step=step, round=state.round + 1, inner=inner)

  return optax.GradientTransformationExtraArgs(init, update)


def _mean_rate(
  schedule: optax.Schedule, start: jax.Array, steps: jax.Array | int
) -> jax.Array:
  """Returns the mean learning rate of so many local steps from the start on."""

  def add(step, total):
    return total + jnp.asarray(schedule(start + step), total.dtype)

  no_rate = collectives.vary_like_any(jnp.zeros(()), start)
  return jax.lax.fori_loop(0, steps, add, no_rate) / steps

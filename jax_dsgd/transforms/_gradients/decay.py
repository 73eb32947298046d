"""Keeps an optimizer's weight decay out of a lossy exchange."""

from __future__ import annotations

import warnings
from typing import Any

import jax
import jax.numpy as jnp
import optax

from jax_dsgd import collectives
from jax_dsgd._internal import checks, leaves
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.transforms._base import probes, sparse
from jax_dsgd.transforms._base.control import control_field


def decay_after(
  inner: optax.GradientTransformation,
  exchange: optax.GradientTransformation,
  *,
  axis_name: str,
  warn: bool = True,
) -> optax.GradientTransformationExtraArgs:
  """Exchanges an optimizer's step without its weight decay, and adds the decay afterward.

      u = s + d   inner's update, where d is its decoupled weight decay
      u' = exchange(s) + d

  Use it in place of `optax.chain(inner, exchange)` if the exchange takes signs or
  rescales. A sign would turn any decay into a full step toward 0. The decay is
  found in the traced step of `inner`, so it keeps its mask and its schedule.

  Args:
    inner: the optimizer of each worker. It does not communicate.
    exchange: a transform of its steps, such as `vote_majority`.
    axis_name: the workers' axis.
    warn: whether to warn if `inner` uses the parameters in another way, as an L2
      penalty before a momentum or LAMB's trust ratio does. Its whole update is then
      exchanged.

  Returns:
    A transform with the state of `optax.chain(inner, exchange)`. Sends what
    `exchange` sends. A worker that `control` says is not active contributes zeros
    and keeps its moments; the decay applies if any worker is active.

  >>> from jax_dsgd import transforms
  >>> vote = transforms.vote_majority(axis_name='workers')
  >>> tx = decay_after(optax.adamw(1.0, weight_decay=0.25), vote, axis_name='workers')
  >>> x = jnp.ones((2, 2))
  >>> gradients = jnp.array([[3.0, 0.0], [5.0, 0.0]])
  >>> update = jax.vmap(tx.update, axis_name='workers')
  >>> update(gradients, jax.vmap(tx.init)(x), x)[0][0].tolist()
  [-1.25, -0.25]
  """
  inner = optax.with_extra_args_support(
    checks.transform('decay_after: inner', inner)
  )
  exchange = optax.with_extra_args_support(
    checks.transform('decay_after: exchange', exchange)
  )

  def init(params):
    return inner.init(params), exchange.init(params)

  def update(updates, state, params=None, **extra):
    old_state, exchange_state = state
    steps, inner_state, decay, use = split_decay(
      inner, updates, old_state, params, extra, warn=warn
    )

    active = control_field(extra, 'active')
    if active is not None and decay is not None:
      is_anyone = ~collectives.all_agree(~jnp.asarray(active), axis_name)
      decay = jax.tree.map(lambda d: jnp.where(is_anyone, d, 0), decay)
      if use.is_scheduled:
        # All workers must apply the same decay, so their step counts stay equal.
        old_state = _with_scalars(is_anyone, inner_state, old_state)
    if active is not None:
      steps, inner_state = sparse.step_if(active, steps, inner_state, old_state)

    steps, exchange_state = exchange.update(
      steps, exchange_state, params, **extra
    )
    if decay is not None:
      floats = leaves.communicated(steps, params)
      steps = leaves.merge(optax.tree.add(floats, decay), steps)
    return steps, (inner_state, exchange_state)

  return optax.GradientTransformationExtraArgs(init, update)


def split_decay(
  inner: optax.GradientTransformationExtraArgs,
  grads: PyTree,
  state: Any,
  params: PyTree,
  extra: dict[str, Any],
  *,
  warn: bool,
) -> tuple[PyTree, Any, PyTree | None, probes.Decay]:
  """Returns a step without its decay, the new state, that decay or None, and its kind."""
  use = probes.decay_of(inner, grads, state, params, extra)
  if warn and use.exists and not use.is_decoupled:
    warnings.warn(
      "the optimizer's weight decay cannot be separated from its step, so after a sign it "
      'is a full step toward 0 where there is no gradient; use decoupled decay, as adamw does',
      stacklevel=3,
    )
  if not use.is_decoupled:
    steps, new_state = inner.update(grads, state, params, **extra)
    return steps, new_state, None, use
  steps, new_state, decay = probes.step_and_decay(
    inner, grads, state, params, extra
  )
  floats = leaves.communicated(steps, params)
  steps = leaves.merge(jax.tree.map(_without, floats, decay), steps)
  return steps, new_state, decay, use


def _without(update: jax.Array, decay: jax.Array) -> jax.Array:
  """Returns the difference, and exactly 0 where it is only a rounding error."""
  step = update - decay
  rounding = 2 * jnp.finfo(step.dtype).eps * jnp.abs(decay)
  return jnp.where(jnp.abs(step) <= rounding, 0, step)


def _with_scalars(condition: jax.Array, new: PyTree, old: PyTree) -> Any:
  """Returns the old state, with the scalars of the new one if the condition holds."""
  return jax.tree.map(
    lambda x, y: y if jnp.ndim(x) else jnp.where(condition, x, y), new, old
  )

"""Keeps an optimizer's weight decay out of a lossy exchange."""

from __future__ import annotations

import dataclasses
from typing import Any

import jax
import jax.numpy as jnp
import optax

from jax_dsgd import collectives
from jax_dsgd._internal import checks, leaves
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd._internal.optimizers import introspection
from jax_dsgd.transforms._base import sparse
from jax_dsgd.transforms._base.arguments import with_extra_args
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
      penalty before a momentum or LAMB's trust ratio does. The whole update of such a
      leaf is then exchanged.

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
  inner = with_extra_args('decay_after: inner', inner)
  exchange = with_extra_args('decay_after: exchange', exchange)

  def init(params):
    return inner.init(params), exchange.init(params)

  def update(updates, state, params=None, **extra):
    old_state, exchange_state = state
    traced = introspection.TracedOptimizer(
      inner, updates, old_state, params, extra
    )
    traced = traced.with_traits(jax.tree.map(_only_shared, traced.traits))
    if warn and any(
      x.decay == 'coupled' for x in jax.tree.leaves(traced.traits)
    ):
      checks.warn(
        "the optimizer's weight decay cannot be separated from its step, so after a sign it is a "
        'full step toward 0 where there is no gradient; use decoupled decay, as adamw does'
      )
    step = if_active(traced.step(), old_state, traced.traits, extra, axis_name)

    steps, exchange_state = exchange.update(
      leaves.merge(step.steps, step.updates), exchange_state, params, **extra
    )
    floats = introspection.add_decay(
      leaves.communicated(steps, params), step.decay
    )
    return leaves.merge(floats, steps), (step.state, exchange_state)

  return optax.GradientTransformationExtraArgs(init, update)


def if_active(
  step: introspection.Step,
  old_state: Any,
  traits: PyTree,
  extra: dict[str, Any],
  axis_name: str,
) -> introspection.Step:
  """Undoes the step of a worker that `control` says is not active, apart from its decay."""
  active = control_field(extra, 'active')
  if active is None:
    return step
  decay = step.decay
  if jax.tree.leaves(decay):
    is_anyone = ~collectives.all_agree(~jnp.asarray(active), axis_name)
    decay = jax.tree.map(lambda d: jnp.where(is_anyone, d, 0), decay)
    if any(x.is_scheduled for x in jax.tree.leaves(traits)):
      # All workers must apply the same decay, so their step counts stay equal.
      old_state = _with_scalars(is_anyone, step.state, old_state)
  (updates, steps), state = sparse.step_if(
    active, (step.updates, step.steps), step.state, old_state
  )
  return step._replace(updates=updates, steps=steps, decay=decay, state=state)


def _only_shared(leaf: introspection.LeafTraits) -> introspection.LeafTraits:
  """Counts a decay as coupled if it may differ between workers, or if a part of it lags."""
  is_shared = leaf.decay in ('none', 'decoupled') and not leaf.is_averaged
  return leaf if is_shared else dataclasses.replace(leaf, decay='coupled')


def _with_scalars(condition: jax.Array, new: PyTree, old: PyTree) -> Any:
  """Returns the old state, with the scalars of the new one if the condition holds."""
  return jax.tree.map(
    lambda x, y: y if jnp.ndim(x) else jnp.where(condition, x, y), new, old
  )

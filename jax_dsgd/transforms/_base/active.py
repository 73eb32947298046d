"""Steps in which a worker, or every worker, is inactive."""

from __future__ import annotations

from collections.abc import Sequence

import optax

from jax_dsgd import collectives
from jax_dsgd.transforms._base import sparse
from jax_dsgd.transforms._base.arguments import with_extra_args
from jax_dsgd.transforms._base.control import (
  contribution_weight,
  control_field,
)


def only_when_active(
  tx: optax.GradientTransformation,
) -> optax.GradientTransformationExtraArgs:
  """Runs a local transform on active workers; the others keep their parameters and state.

  Args:
    tx: a transform that does not communicate.

  Returns:
    A transform that reads `control.active`; without `control` all workers are
    active.

  >>> from jax_dsgd import transforms
  >>> tx = only_when_active(optax.sgd(1.0))
  >>> state = tx.init(jnp.zeros(1))
  >>> tx.update(jnp.ones(1), state, control=transforms.Control(active=False))[0].tolist()
  [0.0]
  """
  tx = with_extra_args('only_when_active: tx', tx)

  def update(updates, state, params=None, **extra):
    new_updates, new_state = tx.update(updates, state, params, **extra)
    active = control_field(extra, 'active')
    if active is None:
      return new_updates, new_state
    return sparse.step_if(active, new_updates, new_state, state)

  return optax.GradientTransformationExtraArgs(tx.init, update)


def skip_empty(
  tx: optax.GradientTransformation, *, axis_name: str | Sequence[str]
) -> optax.GradientTransformationExtraArgs:
  """Skips steps in which no worker takes part.

  In a skipped step the updates are zeros, and the state of `tx` does not
  change. Wrap a mean together with what follows it. A mean of no updates is
  zero, but a momentum, a moment of Adam or weight decay behind it would still
  move the model.

  Args:
    tx: a transform; all methods of `algorithms` with such a mean are wrapped
      already.
    axis_name: the workers' axis, or several.

  Returns:
    A transform that reads `control.active` and `control.weight`, and then sends
    4 more bytes per step, which are not counted. Without `control` it is `tx`.

  >>> from jax_dsgd import transforms
  >>> momentum = optax.chain(transforms.mean_over('workers'), optax.trace(0.5))
  >>> tx = skip_empty(momentum, axis_name='workers')
  >>> step = jax.vmap(tx.update, axis_name='workers')
  >>> updates, state = step(jnp.ones(2), jax.vmap(tx.init)(jnp.ones(2)))
  >>> nobody = transforms.Control(active=jnp.zeros(2, bool))
  >>> step(jnp.ones(2), state, control=nobody)[0].tolist()  # without skip_empty 0.5
  [0.0, 0.0]
  """
  tx = with_extra_args('skip_empty: tx', tx)

  def update(updates, state, params=None, **extra):
    new_updates, new_state = tx.update(updates, state, params, **extra)
    weight = contribution_weight(extra)
    if weight is None:
      return new_updates, new_state
    total = collectives.sum(weight, axis_name)
    return sparse.step_if(total > 0, new_updates, new_state, state)

  return optax.GradientTransformationExtraArgs(tx.init, update)

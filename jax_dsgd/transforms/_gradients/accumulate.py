"""Larger batches: one step for the gradients of several."""

from __future__ import annotations

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from jax_dsgd import collectives
from jax_dsgd._internal import checks, leaves
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd._internal.optimizers import fronts
from jax_dsgd.transforms._base.arguments import with_extra_args
from jax_dsgd.transforms._base.schedule import Period
from jax_dsgd.transforms._base.updates import run_if


class AccumulateState(NamedTuple):
  """The state of `accumulate`."""

  step: jax.Array  # steps since the last update, int32
  count: jax.Array  # updates so far, int32
  total: PyTree  # the sum of these steps' gradients
  inner: Any


def accumulate(
  inner: optax.GradientTransformation, steps: Period
) -> optax.GradientTransformationExtraArgs:
  """Applies a transform to the mean gradient of several steps, and does nothing between.

      every k steps:   u = inner((g_1 + ... + g_k) / k)

  It is the same as one step on a batch that is k times larger, and sends k times
  less. Unlike `optax.MultiSteps`, it does not communicate in other steps. Steps
  count equally; for padded batches see `micro_batches` of `runtime.value_and_grad`.
  Keep the optimizer in `inner`: after this transform it would also step on zeros.

  Args:
    inner: the mean over workers and the optimizer behind it. Its schedules count
      updates.
    steps: k, an integer >= 1, or a schedule from the update (int32, from 0) to
      its number of steps.

  Returns:
    A transform. Sends what `inner` sends, once per k steps. If there is
    `control`, that of the last step holds for all of them. State: the sum of
    gradients, in float32 or wider.

  Raises:
    ValueError: an integer below 1.

  >>> tx = accumulate(optax.sgd(1.0), 2)
  >>> state = tx.init(jnp.zeros(()))
  >>> for gradient in (1.0, 3.0, 1.0):
  ...   updates, state = tx.update(jnp.array(gradient), state)
  ...   print(updates)
  0.0
  -2.0
  0.0
  """
  inner = fronts.clipping_inside(with_extra_args('accumulate: inner', inner))
  if not callable(steps):
    steps = checks.integer('accumulate: steps', steps)

  # `inner` sees float leaves only, since optax makes floats of the others.
  def init(params):
    floats = leaves.communicated(params)
    state = AccumulateState(
      step=jnp.zeros((), jnp.int32),
      count=jnp.zeros((), jnp.int32),
      total=leaves.zeros(floats),
      inner=inner.init(floats),
    )
    return collectives.vary_like_any(state, params)

  def update(updates, state, params=None, **extra):
    gradients = leaves.communicated(updates, state.total)
    total = jax.tree.map(jnp.add, state.total, gradients)
    needed = steps(state.count) if callable(steps) else steps
    ends = state.step + 1 >= needed

    def step_once(carry):
      _, inner_state = carry
      mean = jax.tree.map(
        lambda t, g: (t / (state.step + 1)).astype(g.dtype), total, gradients
      )
      floats = None if params is None else leaves.communicated(params)
      return inner.update(mean, inner_state, floats, **extra)

    nothing = jax.tree.map(jnp.zeros_like, gradients)
    new_updates, inner_state = run_if(ends, step_once, (nothing, state.inner))
    new_state = AccumulateState(
      step=jnp.where(ends, 0, state.step + 1),
      count=state.count + ends.astype(jnp.int32),
      total=jax.tree.map(lambda t: jnp.where(ends, 0, t), total),
      inner=inner_state,
    )
    return leaves.merge(new_updates, updates), new_state

  return optax.GradientTransformationExtraArgs(init, update)

"""The recurrence of `transforms.accumulate`, which `wrap_optimizer` also needs."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from jax_dsgd import collectives
from jax_dsgd._internal import leaves
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd._internal.optimizers.branches import run_if


class AccumulateState(NamedTuple):
  """The state of `accumulate`."""

  step: jax.Array  # steps since the last update, int32
  count: jax.Array  # updates so far, int32
  total: PyTree  # the sum of these steps' gradients
  inner: Any


def accumulate(
  inner: optax.GradientTransformationExtraArgs, steps: int | Callable[..., Any]
) -> optax.GradientTransformationExtraArgs:
  """Runs `inner` once per so many steps, on their mean gradient."""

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

"""Switches between transforms that share one state."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from jax_dsgd import collectives
from jax_dsgd.transforms._base.arguments import with_extra_args


class StagesState(NamedTuple):
  """The state of `stages`."""

  count: jax.Array  # steps so far, int32
  inner: Any  # the state that all transforms share


def stages(
  transforms: Sequence[optax.GradientTransformation],
  stage: Callable[[jax.Array], jax.Array],
) -> optax.GradientTransformationExtraArgs:
  """Runs one of several transforms that share a state, chosen by a schedule of the step.

  Use it for an argument that changes shapes and therefore cannot be a schedule
  itself, such as the fraction of entries that a compressor sends: the payload
  changes, and the memory stays.

  Args:
    transforms: transforms whose states have the same leaves, shapes and dtypes.
    stage: from the step (int32, from 0, equal on all workers) to the index of
      the transform, which is clipped to the valid range.

  Returns:
    A transform. Sends what the transform of the stage sends. Under `vmap` all
    transforms are computed, and one result is selected.

  Raises:
    ValueError: no transforms; states that differ (at init).

  >>> import optax
  >>> tx = stages([optax.scale(1.0), optax.scale(-1.0)], lambda step: step // 2)
  >>> state = tx.init(jnp.zeros(()))
  >>> for _ in range(4):
  ...   updates, state = tx.update(jnp.ones(()), state)
  ...   print(updates)
  1.0
  1.0
  -1.0
  -1.0
  """
  if not transforms:
    raise ValueError('stages: transforms must be one or more, got none')
  transforms = [with_extra_args('stages: transforms', tx) for tx in transforms]

  def init(params):
    states = [tx.init(params) for tx in transforms]
    shapes = [
      jax.tree.flatten(jax.tree.map(lambda x: (x.shape, x.dtype), state))
      for state in states
    ]
    for i, shape in enumerate(shapes):
      if shape != shapes[0]:
        raise ValueError(
          f'stages: transforms must have states of equal shapes, got another one at index {i}'
        )
    count = collectives.vary_like_any(jnp.zeros((), jnp.int32), params)
    return StagesState(count=count, inner=states[0])

  def update(updates, state, params=None, **extra):
    # The branches of a switch must agree in types, also in which values differ
    # between workers.
    def branch_of(tx):
      def branch():
        result = tx.update(updates, state.inner, params, **extra)
        return collectives.vary_like_any(result, (updates, state.inner))

      return branch

    branches = [branch_of(tx) for tx in transforms]
    new_updates, inner_state = jax.lax.switch(stage(state.count), branches)
    return new_updates, StagesState(count=state.count + 1, inner=inner_state)

  return optax.GradientTransformationExtraArgs(init, update)

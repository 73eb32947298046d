"""Larger batches: one step for the gradients of several."""

from __future__ import annotations

import optax

from jax_dsgd._internal import checks
from jax_dsgd._internal.optimizers import accumulation, fronts
from jax_dsgd.transforms._base.arguments import with_extra_args
from jax_dsgd.transforms._base.schedule import Period

AccumulateState = (
  accumulation.AccumulateState
)  # Users' pickles name this module.


def accumulate(
  inner: optax.GradientTransformation, steps: Period
) -> optax.GradientTransformationExtraArgs:
  """Applies a transform to the mean gradient of several steps, and does nothing between.

      every k steps:   u = inner((g_1 + ... + g_k) / k)

  It is the same as one step on a batch that is k times larger, and sends k times
  less. It does not communicate in other steps, which `optax.MultiSteps` does unless it is
  directly around the result of `wrap_optimizer`. Steps count equally; for padded
  batches see `micro_batches` of `runtime.value_and_grad`.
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

  >>> import jax.numpy as jnp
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
  return accumulation.accumulate(inner, steps)

"""Applies the result of an exchange one step late, so that it overlaps the next gradient."""

from __future__ import annotations

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from jax_dsgd._internal import leaves
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.transforms._base.arguments import require_params
from jax_dsgd.transforms._base.control import control_field
from jax_dsgd.transforms._base.updates import as_updates, run_if
from jax_dsgd.transforms._gradients.decay import split_decay


class DelayState(NamedTuple):
  """The state of `one_step_late`."""

  anchor: PyTree  # the shared model, in float32; equal on all workers
  inner: Any
  exchange: Any

  linear = ('anchor',)  # See `membership`


def one_step_late(
  optimizer: optax.GradientTransformation,
  exchange: optax.GradientTransformation,
  *,
  warn: bool,
) -> optax.GradientTransformationExtraArgs:
  """Like `decay_after`, but each worker uses its own step until the exchanged one arrives.

      x_w <- a + d + u_w;   a <- a + d + exchange(u_w)

  Here u_w is the optimizer's step for the gradient at x_w, and d its weight decay at the
  anchor a. Every step starts from the anchor, so the models differ by one step at most,
  whatever rounding, a resume or a change of members has done to them.
  """
  optimizer = optax.with_extra_args_support(optimizer)
  exchange = optax.with_extra_args_support(exchange)

  def init(params):
    floats = leaves.at_least_float32(leaves.communicated(params))
    return DelayState(
      # A copy, since the caller may donate both the parameters and the state.
      anchor=jax.tree.map(jnp.copy, floats),
      inner=optimizer.init(params),
      exchange=exchange.init(params),
    )

  def update(updates, state, params=None, **extra):
    require_params('delay=1', params)
    if control_field(extra, 'active') is not None:
      raise ValueError(
        'delay must be 0 with control.active, as under a policy, got 1: a delayed '
        'exchange needs every worker in every step'
      )

    # The optimizer sees the anchor, so that its weight decay is equal on all workers.
    floats = leaves.communicated(params)
    shared = leaves.merge(optax.tree.cast_like(state.anchor, floats), params)
    steps, inner_state, decay, _ = split_decay(
      optimizer, updates, state.inner, shared, extra, warn=warn
    )
    start = state.anchor
    if decay is not None:
      start = optax.tree.add(start, decay)

    def advance(carry):
      anchor, exchange_state = carry
      result, exchange_state = exchange.update(
        steps, exchange_state, shared, **extra
      )
      result = leaves.communicated(result, params)
      return optax.tree.add(anchor, result), exchange_state

    # A site runs a loop in the background, with all its messages and counters. The
    # condition is an array, since `run_if` makes no loop for a Python bool.
    anchor, exchange_state = run_if(
      jnp.array(True), advance, (start, state.exchange)
    )

    # Nothing below may read the loop's results, or the step would wait for them.
    own = leaves.communicated(steps, params)
    delta = optax.tree.add(optax.tree.sub(start, floats), own)
    return as_updates(delta, steps, params), DelayState(
      anchor=anchor, inner=inner_state, exchange=exchange_state
    )

  return optax.GradientTransformationExtraArgs(init, update)

"""The schedule of a pipeline whose memory does not grow with the number of micro-batches."""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import optax

from jax_dsgd._internal import checks, leaves
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.parallel import _pipeline_parts
from jax_dsgd.parallel._pipeline_boundary import Boundary
from jax_dsgd.parallel._pipeline_model import StagedModel


def one_forward_one_backward(
  model: StagedModel,
  layers: Sequence[int],
  *,
  boundary: Boundary,
  micro_batches: int,
  axis_name: str,
) -> Callable[..., tuple[Any, Any]]:
  """Trains a model in stages, which alternate between micro-batches (1F1B).

  At tick t, stage s of S computes micro-batch t - s, and the gradient of
  micro-batch t - (2 S - 2 - s). The last stage returns a gradient as soon as it
  has a loss. Use it instead of `gpipe` if the activations of all micro-batches
  do not fit.

  Args:
    model: the parts of the model. `last` returns the mean loss of a micro-batch.
    layers: as for `gpipe`.
    boundary: as for `gpipe`.
    micro_batches: M, into which each batch is cut.
    axis_name: the axis of the stages.

  Returns:
    The function of one stage, `(params, state, batch, ids=None, key=None) ->
    ((loss, state), gradients)`, with arguments and shared parameters as for
    `gpipe`. The loss is the mean over micro-batches on the last stage, and 0 on
    the others. It is not to be differentiated again.

    A stage keeps the inputs of 2 S - 1 micro-batches, and the activations inside
    of one. It computes each micro-batch twice, and takes M + 2 S - 2 ticks. With
    3 stages of 3 layers and 32 micro-batches, XLA for CPU planned a sixth of the
    memory of `gpipe`, and a third if that computes its layers again.

  Raises:
    ValueError: as `gpipe`.

  Reference: Narayanan et al., "PipeDream: Generalized Pipeline Parallelism for
    DNN Training", arXiv 1806.03377, with a flush after each batch.
  """
  layers = checks.integers(
    'one_forward_one_backward: layers', layers, at_least=0
  )
  count = checks.integer(
    'one_forward_one_backward: micro_batches', micro_batches
  )
  last = len(layers) - 1
  places = 2 * last + 1  # Between the two visits of a micro-batch to stage 0

  def run(params, state, batch, ids=None, key=None):
    stage = _pipeline_parts.own_stage(layers, axis_name)
    parts = _pipeline_parts.cut(batch, ids, count, key)
    state = boundary.begin_step(state, ids)
    params = _pipeline_parts.with_first_copy(params, axis_name)

    def compute(params, arrived, number):
      return _pipeline_parts.compute(
        model, layers, stage, params, arrived, parts, number
      )

    def tick(carry, time):
      arrived, gradient, inputs, gradients, state = carry

      # Forward. Keep the input for the backward pass.
      number = time - stage
      inputs = jax.tree.map(
        lambda kept, new: kept.at[number % places].set(new), inputs, arrived
      )
      x, loss = compute(params, arrived, number)

      # Backward, of the micro-batch whose gradient has arrived.
      earlier = time - (2 * last - stage)
      param_grads, gradient = _backward(
        functools.partial(compute, number=earlier),
        params,
        jax.tree.map(lambda kept: kept[earlier % places], inputs),
        gradient,
        loss_weight=1 / count,
      )
      gradients = jax.tree.map(jnp.add, gradients, param_grads)

      if last > 0:
        gradient = boundary.send_back(gradient, state)
        x, state = _pipeline_parts.send(
          boundary, x, state, parts, number, stage
        )
      return (x, gradient, inputs, gradients, state), loss

    # Zeros in the place of what has not arrived yet.
    nothing = _pipeline_parts.first_activation(model, params, parts, stage)
    inputs = jax.tree.map(lambda x: jnp.stack([x] * places), nothing)
    no_gradients = jax.tree.map(jnp.zeros_like, _pipeline_parts.widen(params))
    carry = (nothing, leaves.communicated(nothing), inputs, no_gradients, state)
    ticks = jnp.arange(count + 2 * last)
    (*_, gradients, state), losses = jax.lax.scan(tick, carry, ticks)
    loss = jnp.mean(losses[last : last + count])
    gradients = _pipeline_parts.sum_shared(gradients, axis_name)
    return (loss, state), optax.tree.cast_like(gradients, params)

  return run


def _backward(
  compute: Callable[[PyTree, PyTree], tuple[PyTree, jax.Array]],
  params: PyTree,
  arrived: PyTree,
  output_cotangent: PyTree,
  *,
  loss_weight: float,
) -> tuple[PyTree, PyTree]:
  """Recomputes a stage, and returns the gradients of its parameters and its input.

  Cotangents of activations have None in place of integer and boolean leaves.
  """

  def of_floats(params, floats):
    x, loss = compute(params, leaves.merge(floats, arrived))
    return leaves.communicated(x), loss

  (_, loss), vjp_fn = jax.vjp(of_floats, params, leaves.communicated(arrived))
  return vjp_fn((output_cotangent, jnp.full_like(loss, loss_weight)))

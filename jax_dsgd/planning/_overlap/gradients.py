"""When the backward pass of a model computes each of its gradients."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import jax
from jax.extend import core

from jax_dsgd import ledger
from jax_dsgd._internal import checks, jaxprs, leaves
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.planning._overlap.schedules import Message


def gradient_messages(
  loss: Callable[..., Any],
  params: PyTree,
  *others: PyTree,
  compute: float,
  dtype: str | None = None,
) -> list[Message]:
  """Returns the all-reduce of each gradient of a loss, for `plan_schedule`.

      ready = compute * (FLOPs up to this gradient) / (FLOPs of all gradients)

  It traces the forward and backward pass, and computes nothing. A shared
  parameter is ready after its last contribution, and layers that are stacked for
  a `scan` at its end. A `while_loop` counts as one iteration.

  Args:
    loss: `loss(params, *others)`, a scalar, on one worker's batch.
    params: the parameters, or their shapes.
    others: further arguments, arrays or their shapes.
    compute: the seconds of the forward and backward pass.
    dtype: that of `transforms.mean_over`.

  Returns:
    One message per leaf of floats, in the order of `jax.tree.leaves`. So the
    buckets of their plan are those of `transforms.mean_over`.

  >>> def loss(layers, x):
  ...   return jnp.sum(x @ layers[0] @ layers[1])
  >>> x = jax.ShapeDtypeStruct((100, 100), 'float32')
  >>> messages = gradient_messages(loss, [x, x], x, compute=4.0)
  >>> [(message.nbytes, round(message.ready)) for message in messages]
  [(40000, 4), (40000, 2)]
  """
  compute = checks.number('gradient_messages: compute', compute, at_least=0)
  if dtype is not None:
    checks.choice('gradient_messages: dtype', dtype, ('bfloat16', 'float16'))

  def gradients(arrays, others):
    complete = leaves.merge(arrays, params)
    return jax.grad(lambda sent: loss(leaves.merge(sent, complete), *others))(
      leaves.communicated(arrays)
    )

  jaxpr = jax.make_jaxpr(gradients)(leaves.arrays(params), others).jaxpr
  jaxpr = jaxprs.without_dead_code(jaxpr)
  ready, total = _flops_until(jaxpr, [0.0] * len(jaxpr.invars), 0.0)
  sizes = [
    ledger.payload_bytes(jax.ShapeDtypeStruct(x.shape, dtype or x.dtype))
    for x in jax.tree.leaves(leaves.communicated(params))
  ]
  return [
    Message('all-reduce', nbytes, ready=compute * flops / max(total, 1))
    for nbytes, flops in zip(sizes, ready, strict=True)
  ]


def _flops_until(
  jaxpr: Any, inputs: list[float], flops: float
) -> tuple[list[float], float]:
  """Runs through a program, and counts operations.

  Args:
    jaxpr: the program.
    inputs: the count at which each input was ready.
    flops: the count at its start.

  Returns:
    The count at which each output is ready, and that at the end.
  """
  ready = dict(zip(jaxpr.invars, inputs, strict=True))

  def ready_at(variables):
    return [
      ready.get(v, 0.0) if isinstance(v, core.Var) else 0.0 for v in variables
    ]

  for eqn in jaxpr.eqns:
    inner = list(core.jaxprs_in_params(eqn.params))
    # The results of control flow are ready only when it ends.
    if (
      len(inner) == 1
      and eqn.primitive.name not in jaxprs.CONTROL_FLOW
      and len(inner[0].invars) == len(eqn.invars)
      and len(inner[0].outvars) == len(eqn.outvars)
      and not eqn.primitive.name.startswith('scatter')
    ):
      # XLA inlines calls, such as those of `jit` and `remat`.
      outputs, flops = _flops_until(inner[0], ready_at(eqn.invars), flops)
    else:
      flops += _flops(eqn, inner)
      outputs = [flops] * len(eqn.outvars)
    ready.update(zip(eqn.outvars, outputs, strict=True))
  return ready_at(jaxpr.outvars), flops


def _flops(eqn: Any, inner: list[Any]) -> float:
  """Estimates the operations of an equation, which may contain other programs."""
  name = eqn.primitive.name
  if name in jaxprs.CONTROL_FLOW:
    longest = max(_flops_until(x, [0.0] * len(x.invars), 0.0)[1] for x in inner)
    return longest * eqn.params.get('length', 1)
  return jaxprs.flops(eqn)

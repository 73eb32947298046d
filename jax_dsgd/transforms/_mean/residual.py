"""Transforms around a compressed mean that use its residual: step-ahead error feedback."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from jax_dsgd import collectives, exchange, ledger, memories
from jax_dsgd._internal import checks, leaves
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.transforms._base.arguments import with_extra_args
from jax_dsgd.transforms._base.grad_fn import require_grad_fn


class _StepAhead(optax.GradientTransformationExtraArgs):
  """A transform that tells where it takes its gradient."""

  gradient_point: Callable[[PyTree, Any], PyTree]


def step_ahead(
  inner: optax.GradientTransformation, fraction: float = 1.0
) -> optax.GradientTransformationExtraArgs:
  """Computes the gradient where the parameters would be without compression.

      g = grad_fn(x + a e);   u, inner' = inner.update(g, inner, x)

  Here e is this worker's residual, found in the state of `inner`. It must be in
  units of updates, so inner applies the learning rate before it compresses.
  With one worker and a = 1, x + e follows exactly the uncompressed method,
  whatever the compressor. With a = 0 this is error feedback.

  Args:
    inner: a chain with exactly one residual memory, e.g. `sgd` and then
      `compressed_mean`.
    fraction: a, in [0, 1].

  Returns:
    A transform that needs `params` and the extra argument `grad_fn` (see
    `gradients_of`), and replaces the gradient that it is given. XLA removes the
    ignored gradient, unless the step uses it, as for a logged norm. To be sure of one
    pass, take the loss and the gradient at its `gradient_point(params, state)`, and
    call `update` with `stepped_ahead=True`, as the trainer does. Sends what inner
    sends, and has its state.

  Raises:
    ValueError: a fraction outside [0, 1], an inner state with no or several
      residuals, no params, no grad_fn.

  >>> from jax_dsgd import compressors, transforms
  >>> mean = transforms.compressed_mean(
  ...   compressors.top_k(k=1), axis_name='workers', memory=memories.residual())
  >>> tx = step_ahead(optax.chain(optax.sgd(0.5), mean))
  >>> x = jnp.array([[2.0, 1.0]])
  >>> state = jax.vmap(tx.init)(x)
  >>> def step(x, state):
  ...   gradients, grad_fn = transforms.gradients_of(lambda x: x, x)
  ...   return tx.update(gradients, state, x, grad_fn=grad_fn)
  >>> for _ in range(2):
  ...   updates, state = jax.vmap(step, axis_name='workers')(x, state)
  ...   x = x + updates
  >>> (x + optax.tree.get(state, 'residual')).tolist()  # halved twice
  [[0.5, 0.25]]

  Reference: Xu, Huo, Huang, "Step-Ahead Error Feedback for Distributed Training
    with Compressed Gradient", arXiv 2008.05823.
  """
  checks.number('step_ahead: fraction', fraction, at_least=0, at_most=1)
  inner = with_extra_args('step_ahead: inner', inner)

  def init(params):
    inner_state = inner.init(params)
    _residual_in(inner_state, 'step_ahead')
    return inner_state

  def gradient_point(params, state):
    # x + a e, where e is None at leaves that are not sent.
    def add_residual(x, e):
      return x if e is None else (x + fraction * e).astype(x.dtype)

    return jax.tree.map(add_residual, params, _residual_in(state, 'step_ahead'))

  def update(
    updates, state, params=None, *, grad_fn=None, stepped_ahead=False, **extra
  ):
    grad_fn = require_grad_fn('step_ahead', updates, params, grad_fn)
    if not stepped_ahead:
      updates, grad_fn = grad_fn.at(gradient_point(params, state))
    return inner.update(updates, state, params, grad_fn=grad_fn, **extra)

  tx = _StepAhead(init, update)
  tx.gradient_point = gradient_point
  return tx


class AverageResidualState(NamedTuple):
  """The state of `average_residual`."""

  count: jax.Array  # steps, int32
  inner: Any  # the state of the wrapped transform
  bytes_sent: jax.Array  # for residuals; see `ledger.bytes_sent`


def average_residual(
  inner: optax.GradientTransformation, every: int, *, axis_name: str
) -> optax.GradientTransformationExtraArgs:
  """Averages the residuals of workers every p steps.

      e_w' = mean_v e_v        after every p-th step

  This does not change the mean of what is held back. It removes the differences
  between the workers' residuals, and with them the differences between the
  points at which `step_ahead` computes gradients.

  Args:
    inner: a transform with exactly one residual memory.
    every: p, the number of steps between averages, >= 1.
    axis_name: the workers' axis.

  Returns:
    A transform. Sends what inner sends and, every p steps, the uncompressed
    residual: 4 bytes per entry, in one all-reduce. The compiled program skips
    this all-reduce in all other steps. State: that of inner, and counters.

  Raises:
    ValueError: `every` below 1 or not an integer, an inner state with no or
      several residuals.

  >>> from jax_dsgd import compressors, transforms
  >>> mean = transforms.compressed_mean(
  ...   compressors.top_k(k=1), axis_name='workers', memory=memories.residual())
  >>> tx = average_residual(mean, 1, axis_name='workers')
  >>> gradients = jnp.array([[1.0, 2.0], [5.0, 4.0]])
  >>> state = jax.vmap(tx.init)(gradients)
  >>> _, state = jax.vmap(tx.update, axis_name='workers')(gradients, state)
  >>> optax.tree.get(state, 'residual').tolist()
  [[0.5, 2.0], [0.5, 2.0]]

  Reference: Xu, Huo, Huang, "Step-Ahead Error Feedback for Distributed Training
    with Compressed Gradient", arXiv 2008.05823.
  """
  checks.integer('average_residual: every', every)
  inner = with_extra_args('average_residual: inner', inner)

  def init(params):
    inner_state = inner.init(params)
    _residual_in(inner_state, 'average_residual')
    counters = {
      'count': jnp.zeros((), jnp.int32),
      'bytes_sent': ledger.new_meter(),
    }
    return AverageResidualState(
      inner=inner_state, **collectives.vary_like_any(counters, params)
    )

  def update(updates, state, params=None, **extra):
    updates, inner_state = inner.update(updates, state.inner, params, **extra)
    residual = _residual_in(inner_state, 'average_residual')

    # Both branches return the residual and the count of bytes.
    def keep():
      return residual, state.bytes_sent

    def average():
      averaged = (
        collectives.mean(residual, axis_name),
        exchange.count_all_reduce(state.bytes_sent, residual, axis_name),
      )
      return collectives.vary_like(averaged, keep())

    count = state.count + 1
    residual, bytes_sent = jax.lax.cond(count % every == 0, average, keep)
    new_state = AverageResidualState(
      count=count,
      inner=_with_residual(inner_state, residual),
      bytes_sent=bytes_sent,
    )
    return updates, new_state

  return optax.GradientTransformationExtraArgs(init, update)


def _has_residual(x: Any) -> bool:
  """Whether x is the state of an exchange with a residual memory.

  Tested by type: a layer may be called 'residual', and a channel may have a
  residual of its own.
  """
  return isinstance(x, exchange.ExchangeState) and isinstance(
    x.memory, memories.ResidualState
  )


def _residual_in(state: Any, name: str) -> PyTree:
  """Returns the only residual in the state of a transform."""
  found = [
    x for x in jax.tree.leaves(state, is_leaf=_has_residual) if _has_residual(x)
  ]
  if len(found) != 1:
    raise ValueError(
      f'{name}: inner must have exactly one residual memory, as compressed_mean(..., '
      f'memory=memories.residual()) has, got {len(found)}'
    )
  return found[0].memory.residual


def _with_residual(state: Any, residual: PyTree) -> Any:
  """Returns the state of a transform with another residual."""
  memory = memories.ResidualState(residual)
  return leaves.map_nodes(
    lambda x: x._replace(memory=memory), state, _has_residual
  )

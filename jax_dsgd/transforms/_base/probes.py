"""Finds out what a user's optimizer does, from the dependencies in its traced step."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import optax
from jax.interpreters import partial_eval

from jax_dsgd._internal import leaves
from jax_dsgd._internal.leaves import PyTree

# What callbacks and custom VJPs raise in forward-mode differentiation
_NOT_DIFFERENTIABLE = (NotImplementedError, TypeError, ValueError)


class Decay(NamedTuple):
  """How an optimizer uses the parameters.

  Attributes:
    exists: whether its updates or its state depend on them.
    is_decoupled: whether they only add a term to the updates, which is equal on
      workers with different gradients.
    is_scheduled: whether that term depends on a step count or another scalar state.
  """

  exists: bool
  is_decoupled: bool = False
  is_scheduled: bool = False


def step_and_decay(
  optimizer: optax.GradientTransformationExtraArgs,
  grads: PyTree,
  state: Any,
  params: PyTree,
  extra: dict[str, Any],
) -> tuple[PyTree, Any, PyTree]:
  """Returns the updates, the new state, and the part of the updates that is linear in params.

  That part is a directional derivative, so it has the optimizer's own mask and
  schedule, and costs one multiplication.
  """
  floats = leaves.communicated(params)

  def step(floats):
    updates, new_state = optimizer.update(
      grads, state, leaves.merge(floats, params), **extra
    )
    return leaves.communicated(updates, params), (updates, new_state)

  _, decay, (updates, new_state) = jax.jvp(
    step, (floats,), (floats,), has_aux=True
  )
  return updates, new_state, decay


def decay_of(
  optimizer: optax.GradientTransformationExtraArgs,
  grads: PyTree,
  state: Any,
  params: PyTree | None,
  extra: dict[str, Any],
) -> Decay:
  """Returns how an optimizer uses the parameters.

  >>> def decay(tx, x=jnp.ones(2)):
  ...   return decay_of(optax.with_extra_args_support(tx), x, tx.init(x), x, {})[:2]
  >>> decay(optax.adam(0.1)), decay(optax.adamw(0.1)), decay(optax.lamb(0.1))
  ((False, False), (True, True), (True, False))
  """
  if params is None:
    return Decay(exists=False)
  inputs = _inputs(grads, state, params, extra)

  def arguments(x):
    return (
      leaves.merge(x['grads'], grads),
      leaves.merge(x['moments'], leaves.merge(x['scalars'], state)),
      leaves.merge(x['params'], params),
      leaves.merge(x['extra'], extra),
    )

  def plain(x):
    *positional, named = arguments(x)
    return {'all': leaves.arrays(optimizer.update(*positional, **named))}

  def split(x):
    _, new_state, decay = step_and_decay(optimizer, *arguments(x))
    return {'state': leaves.arrays(new_state), 'decay': decay}

  try:
    reads = _dependencies(split, inputs)
  except _NOT_DIFFERENTIABLE:
    return Decay(exists=True)
  if 'params' not in reads['decay'] | reads['state']:
    # A term without a derivative, such as the sign of L1 decay, may remain.
    return Decay(exists='params' in _dependencies(plain, inputs)['all'])
  is_own = reads['decay'] & {'grads', 'moments', 'extra'}
  return Decay(
    exists=True,
    is_decoupled=not is_own and 'params' not in reads['state'],
    is_scheduled='scalars' in reads['decay'],
  )


def normalizes(
  optimizer: optax.GradientTransformation,
  params: PyTree,
  extra: dict[str, Any],
) -> bool:
  """Whether an optimizer divides by a function of its moments, or takes signs.

  The length of its step then does not depend on the noise of the gradient.

  >>> sgd = optax.chain(optax.clip_by_global_norm(1.0), optax.sgd(0.1, momentum=0.9))
  >>> [normalizes(tx, jnp.ones(2), {}) for tx in (sgd, optax.adam(0.1), optax.lion(0.1))]
  [False, True, True]
  """
  optimizer = optax.with_extra_args_support(optimizer)
  floats = leaves.communicated(params)

  def response(x):
    state = optimizer.init(params)
    moments = jax.tree.map(lambda m: m + x['moments'], _moments(state))
    state = leaves.merge(moments, state)

    def step(grads):
      grads = leaves.merge(grads, params)
      updates, _ = optimizer.update(grads, state, params, **extra)
      return leaves.communicated(updates, params)

    return {'change': jax.jvp(step, (x['grads'],), (x['direction'],))[1]}

  inputs = {'grads': floats, 'direction': floats, 'moments': 0.0}
  try:
    reads = _dependencies(response, inputs)['change']
  except _NOT_DIFFERENTIABLE:
    return False
  return 'moments' in reads or 'direction' not in reads


def _moments(state: Any) -> Any:
  """Returns the floats of a state that are no scalars; None elsewhere."""
  return jax.tree.map(
    lambda x: x if leaves.is_communicated(x) and x.ndim else None, state
  )


def _inputs(
  grads: PyTree, state: Any, params: PyTree, extra: dict[str, Any]
) -> dict[str, PyTree]:
  """Returns the arrays that a step may read, by their role."""
  return {
    'grads': leaves.communicated(grads),
    'moments': _moments(state),
    'scalars': jax.tree.map(
      lambda x: None if x.ndim else x, leaves.arrays(state)
    ),
    'params': leaves.communicated(params),
    'extra': leaves.arrays(extra),
  }


def _dependencies(
  function: Callable[[dict[str, PyTree]], dict[str, PyTree]],
  inputs: dict[str, PyTree],
) -> dict[str, set[str]]:
  """Returns for each result of a function the inputs that it is computed from."""

  def names(trees):
    return [path[0].key for path, _ in jax.tree.leaves_with_path(trees)]

  closed, results = jax.make_jaxpr(function, return_shape=True)(inputs)
  found = {}
  for result in results:
    is_wanted = [name == result for name in names(results)]
    _, is_read = partial_eval.dce_jaxpr(closed.jaxpr, is_wanted)
    read = zip(names(inputs), is_read, strict=True)
    found[result] = {name for name, flag in read if flag}
  return found

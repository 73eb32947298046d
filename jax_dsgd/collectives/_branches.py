"""Finds communication in branches that only some workers may take."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax.extend import core

from jax_dsgd._internal import jaxprs, leaves
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.collectives._axes import (
  Axes,
  axis_names,
  cut_axis,
  types_are_checked,
)

# Primitives that name an axis and send nothing.
_LOCAL = ('axis_index', 'pvary')
# After these, all workers hold the same.
_SHARED = ('all_gather', 'all_gather_invariant', 'psum', 'pmax', 'pmin')


def require_uniform_branches(
  function: Callable[..., PyTree], axis_name: Axes
) -> Callable[..., PyTree]:
  """Refuses a function in which one worker's values decide whether to communicate.

  On a mesh, all workers must take part in each collective. If one of them takes
  another branch, the others wait forever, or XLA aborts the program.

  A condition depends on one worker's values if it is computed from floats or
  from the worker's index, and was not reduced over the workers. Integers and
  booleans among the arguments count as equal on all workers, as counters of
  steps are, so a decision that was stored in them is not found. Neither is one
  inside `Workers.per_shard`, where types do not record what varies.

  Args:
    function: the function of one worker, called inside `shard_map`.
    axis_name: the workers' axis.

  Returns:
    The same function, which is traced once as before.

  Raises:
    ValueError: when called, for such a `cond`, `switch` or `while_loop`.
  """
  # The call below finds the program of this trace in the cache of `jit`.
  function = jax.jit(function)

  def checked(*args):
    jaxpr = function.trace(*args).jaxpr.jaxpr
    own = [jnp.issubdtype(v.aval.dtype, jnp.inexact) for v in jaxpr.invars]
    for name in axis_names(axis_name):
      _own_values(jaxpr, own, name)
    return function(*args)

  return checked


def require_equal_updates(
  tx: optax.GradientTransformation, params: PyTree, axis_name: Axes
) -> None:
  """Refuses a transform after which workers may hold different updates.

  Updates are equal if each worker's own gradients, and what the state remembers
  of them, reach the updates only through a reduction or a gather over all
  workers. Called inside `shard_map`, with shapes alone.

  Raises:
    ValueError: naming the first leaf that differs, such as behind gossip.
  """
  own = own_parts(tx, params, axis_name).updates
  for path, is_own in jax.tree.leaves_with_path(own):
    if is_own:
      raise ValueError(
        f'reduce: the transform must leave all workers with equal updates, as a mean does, got '
        f'different ones of leaf {leaves.leaf_name(path)!r}. Gossip and local steps need one '
        'model per worker: see Workers.wrap_step or Workers.spmd'
      )


class OwnParts(NamedTuple):
  """Which leaves of a transform's updates and state may differ between workers."""

  updates: PyTree
  state: PyTree
  communicates: bool


def own_parts(
  tx: optax.GradientTransformation, params: PyTree, axis_name: Axes
) -> OwnParts:
  """Returns what may differ after any number of steps from equal parameters.

  Called inside `shard_map`, with shapes alone.
  """
  state = tx.init(params)
  program = jax.jit(tx.update).trace(params, state, params).jaxpr.jaxpr
  is_sent = list(map(leaves.is_communicated, jax.tree.leaves(params)))
  count = len(is_sent)

  def step(name, own):
    """From the parameters and the state to the same after one update."""
    # Without types that record what varies, the rules are those of a cut.
    with cut_axis(cut_axis.value if types_are_checked(name) else name):
      own = _own_values(program, is_sent + own[count:] + own[:count], name)
    return [x and y for x, y in zip(own, is_sent, strict=False)] + own[count:]

  start = [False] * len(program.outvars)
  names = axis_names(axis_name)
  by_axis = [_fixed_point(functools.partial(step, x), start) for x in names]
  own = [any(along) for along in zip(*by_axis, strict=True)]
  updates, state = jax.tree.structure((params, state)).unflatten(own)
  return OwnParts(updates, state, any(communicates(program, x) for x in names))


@jax.jit
def assume_equal(tree: PyTree) -> PyTree:
  """Returns the same values, and tells `own_parts` that they are equal on all workers.

  >>> assume_equal(jnp.ones(2)).tolist()
  [1.0, 1.0]
  """
  return jax.tree.map(jnp.copy, tree)


def own_results(
  function: Callable[..., PyTree], own: PyTree, shared: PyTree, axis_name: Axes
) -> PyTree:
  """Returns which results of `function(own, shared)` may differ between workers.

  Called inside `shard_map`, with shapes alone.

  Args:
    function: the function of one worker.
    own: what differs between workers.
    shared: what does not.
    axis_name: the workers' axis, or several.
  """
  traced = jax.jit(function).trace(own, shared)
  is_own = [True] * len(jax.tree.leaves(own))
  is_own += [False] * len(jax.tree.leaves(shared))
  by_axis = [
    _own_values(traced.jaxpr.jaxpr, is_own, name)
    for name in axis_names(axis_name)
  ]
  results = [any(along) for along in zip(*by_axis, strict=True)]
  return jax.tree.unflatten(jax.tree.structure(traced.out_info), results)


def _own_values(jaxpr: Any, own: Sequence[bool], axis_name: str) -> list[bool]:
  """Returns which outputs are one worker's own values, from which inputs are."""
  owned = {v for v, is_own in zip(jaxpr.invars, own, strict=True) if is_own}

  for eqn in jaxpr.eqns:
    inputs = [isinstance(v, core.Var) and v in owned for v in eqn.invars]
    rule = _RULES.get(eqn.primitive.name, _call)
    for v, is_own in zip(
      eqn.outvars, rule(eqn, inputs, axis_name), strict=True
    ):
      # A value that was reduced does not vary by type. A cut has no such types.
      if is_own and axis_name in (cut_axis.value, *v.aval.mat.varying):
        owned.add(v)
  return [isinstance(v, core.Var) and v in owned for v in jaxpr.outvars]


def _call(eqn: Any, own: list[bool], axis_name: str) -> list[bool]:
  """Any other operation, or the call of a function."""
  name = eqn.primitive.name
  if eqn.params.get('name') == 'assume_equal':
    return [False] * len(eqn.outvars)
  if names_axis(eqn, axis_name):
    is_own = name == 'axis_index' or (any(own) and name not in _SHARED)
    return [is_own] * len(eqn.outvars)
  for jaxpr in _inner_jaxprs(eqn):
    if len(jaxpr.invars) == len(own) and len(jaxpr.outvars) == len(eqn.outvars):
      return _own_values(jaxpr, own, axis_name)
  return [any(own)] * len(eqn.outvars)


def _cond(eqn: Any, own: list[bool], axis_name: str) -> list[bool]:
  decides, *operands = own
  _check(eqn, decides, axis_name)
  by_branch = [
    _own_values(jaxpr, operands, axis_name) for jaxpr in _inner_jaxprs(eqn)
  ]
  return [decides or any(outputs) for outputs in zip(*by_branch, strict=True)]


def _while(eqn: Any, own: list[bool], axis_name: str) -> list[bool]:
  condition, body = (x.jaxpr for x in jaxprs.while_programs(eqn))
  of_condition, of_body, start = jaxprs.while_operands(eqn, own)
  carry = _fixed_point(
    lambda carry: _own_values(body, of_body + carry, axis_name), start
  )
  (decides,) = _own_values(condition, of_condition + carry, axis_name)
  _check(eqn, decides, axis_name)
  return [decides or is_own for is_own in carry]


def _scan(eqn: Any, own: list[bool], axis_name: str) -> list[bool]:
  (jaxpr,) = _inner_jaxprs(eqn)
  constants, start, xs = jaxprs.scan_operands(eqn, own)

  def step(carry):
    return _own_values(jaxpr, constants + carry + xs, axis_name)

  carry = _fixed_point(lambda carry: step(carry)[: len(carry)], start)
  return carry + step(carry)[len(carry) :]


_RULES = {'cond': _cond, 'while': _while, 'scan': _scan}


def _fixed_point(
  step: Callable[[list[bool]], list[bool]], carry: list[bool]
) -> list[bool]:
  """Returns what a loop's carry may hold after any number of iterations."""
  while True:
    new_carry = [x or y for x, y in zip(carry, step(carry), strict=True)]
    if new_carry == carry:
      return carry
    carry = new_carry


def _check(eqn: Any, decides: bool, axis_name: str) -> None:
  if decides and any(
    communicates(jaxpr, axis_name) for jaxpr in _inner_jaxprs(eqn)
  ):
    raise ValueError(
      f'a {eqn.primitive.name} on values of one worker must not communicate over axis '
      f'{axis_name!r}, since others may not take part: use transforms.skip_nonfinite instead of '
      'optax.apply_if_finite, or reduce the condition over the workers'
    )


def communicates(jaxpr: Any, axis_name: str) -> bool:
  """Whether a program has a collective over the axis."""
  return any(is_collective(eqn, axis_name) for eqn in equations(jaxpr))


def equations(jaxpr: Any) -> Iterator[Any]:
  """Yields the equations of a program, with those inside its calls, branches and loops."""
  for eqn in jaxpr.eqns:
    yield eqn
    for inner in _inner_jaxprs(eqn):
      yield from equations(inner)


def is_collective(eqn: Any, axis_name: str) -> bool:
  """Whether an equation itself communicates over the axis."""
  return names_axis(eqn, axis_name) and eqn.primitive.name not in _LOCAL


def names_axis(eqn: Any, axis_name: str) -> bool:
  """Whether an equation itself uses the axis."""
  axes = eqn.params.get('axes', eqn.params.get('axis_name', ()))
  return axis_name == axes or (
    isinstance(axes, (tuple, list)) and axis_name in axes
  )


def _inner_jaxprs(eqn: Any) -> Iterator[Any]:
  return (closed.jaxpr for closed in jaxprs.inner(eqn))

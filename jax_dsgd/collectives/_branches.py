"""Finds communication in branches that only some workers may take."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from jax_dsgd._internal import dataflow, jaxprs, leaves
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
      _OwnValues(name).run(jaxpr, own)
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
  # Unlike `jit(...).trace`, this does not count tracers in a closure as inputs.
  program = jax.make_jaxpr(tx.update)(params, state, params).jaxpr
  is_sent = list(map(leaves.is_communicated, jax.tree.leaves(params)))
  count = len(is_sent)

  def step(name, own):
    """From the parameters and the state to the same after one update."""
    # Without types that record what varies, the rules are those of a cut.
    with cut_axis(cut_axis.value if types_are_checked(name) else name):
      own = _OwnValues(name).run(program, is_sent + own[count:] + own[:count])
    return [x and y for x, y in zip(own, is_sent, strict=False)] + own[count:]

  start = [False] * len(program.outvars)
  names = axis_names(axis_name)
  by_axis = [
    _OwnValues(x).fixed_point(functools.partial(step, x), start) for x in names
  ]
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
  closed, shapes = jax.make_jaxpr(function, return_shape=True)(own, shared)
  is_own = [True] * len(jax.tree.leaves(own))
  is_own += [False] * len(jax.tree.leaves(shared))
  by_axis = [
    _OwnValues(name).run(closed.jaxpr, is_own) for name in axis_names(axis_name)
  ]
  results = [any(along) for along in zip(*by_axis, strict=True)]
  return jax.tree.unflatten(jax.tree.structure(shapes), results)


class _OwnValues(dataflow.Dependence):
  """Whether each value is one worker's own, along an axis."""

  def equation(self, eqn: Any, operands: list[bool]) -> list[bool]:
    name = eqn.params.get('name')
    is_gather = name == 'gather_in_one_hop'
    is_gathered = is_gather and sends_inside(eqn, self.axis_name)
    if is_gathered or name == 'assume_equal':
      return [False] * len(eqn.outvars)
    if name == '_only_in_order':  # See `buffers.after`.
      return operands[-len(eqn.outvars) :]
    if not eqn.outvars and eqn.primitive.name == 'cond':
      self.choice(eqn, operands[0], ())
    # A value that was reduced does not vary by type. A cut has no such types.
    results = zip(eqn.outvars, super().equation(eqn, operands), strict=True)
    return [
      is_own and self.axis_name in (cut_axis.value, *v.aval.mat.varying)
      for v, is_own in results
    ]

  def primitive(self, eqn: Any, operands: list[bool]) -> list[bool]:
    name, is_own = eqn.primitive.name, any(operands)
    if names_axis(eqn, self.axis_name):
      is_own = name == 'axis_index' or (is_own and name not in _SHARED)
    return [is_own] * len(eqn.outvars)

  def choice(self, eqn: Any, condition: bool, cases: Sequence[bool]) -> bool:
    axis_name = self.axis_name
    if condition and sends_inside(eqn, axis_name):
      raise ValueError(
        f'a {eqn.primitive.name} on values of one worker must not communicate over axis '
        f'{axis_name!r}, since others may not take part: use transforms.skip_nonfinite instead of '
        'optax.apply_if_finite, or reduce the condition over the workers'
      )
    return super().choice(eqn, condition, cases)


def communicates(jaxpr: Any, axis_name: str) -> bool:
  """Whether a program has a collective over the axis."""
  return any(is_collective(eqn, axis_name) for eqn in equations(jaxpr))


def sends_inside(eqn: Any, axis_name: str) -> bool:
  """Whether a program inside an equation has a collective over the axis."""
  return any(is_collective(x, axis_name) for x in jaxprs.inner_equations(eqn))


def equations(jaxpr: Any) -> Iterator[Any]:
  """Yields the equations of a program, with those inside its calls, branches and loops."""
  return jaxprs.equations(jaxpr)


def is_collective(eqn: Any, axis_name: str) -> bool:
  """Whether an equation itself communicates over the axis."""
  return names_axis(eqn, axis_name) and eqn.primitive.name not in _LOCAL


def names_axis(eqn: Any, axis_name: str) -> bool:
  """Whether an equation itself uses the axis."""
  axes = eqn.params.get('axes', eqn.params.get('axis_name', ()))
  return axis_name == axes or (
    isinstance(axes, (tuple, list)) and axis_name in axes
  )

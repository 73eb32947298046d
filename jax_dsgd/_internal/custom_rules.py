"""Rules for JAX's transformations. None of them changes a program that is only compiled."""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend import core

from jax_dsgd._internal import jaxprs
from jax_dsgd._internal.leaves import PyTree

# Whether a loop of at most one iteration is traced as a `cond`. JAX removes the
# unused results of a `cond`, but not those of a loop.
prefers_branches = jax.make_user_context(False)


def as_linear_map(
  function: Callable[[PyTree], PyTree],
  of_leaf: Callable[[jax.Array], jax.Array],
  tree: PyTree,
  axes: Sequence[tuple[str, int]],
) -> PyTree:
  """Returns `function(tree)`, with the derivative of the linear map that it applies to each leaf.

  Args:
    function: moves the leaves as bits, which have no derivative.
    of_leaf: moves one leaf in the same way, as numbers.
    tree: the leaves.
    axes: the names and sizes of the axes over which they move.
  """
  if not any(map(_is_inexact, jax.tree.leaves(tree))):
    return function(tree)
  call = jax.custom_jvp(function)

  def rule(primals, tangents):
    linear_map = functools.partial(jax.tree.map, of_leaf)
    return call(*primals), jax.jvp(linear_map, primals, tangents)[1]

  call.defjvp(_with_axes(rule, axes))
  return call(tree)


def as_branch(
  loop: Callable[..., PyTree], *args: PyTree, axis_size: Callable[[str], int]
) -> PyTree:
  """Returns `loop(*args)`, whose `while_loop` runs at most once, with the derivative of a `cond`.

  JAX cannot differentiate a `while_loop` in reverse mode.
  """
  closed, shapes = jax.make_jaxpr(loop, return_shape=True)(*args)
  # The rule outlives this trace, so it must not hold the program, whose constants are tracers.
  names = [*closed.jaxpr.constvars, *closed.jaxpr.invars]
  eqns, outputs = closed.jaxpr.eqns, closed.jaxpr.outvars

  def run(evaluate, constants, inputs):
    values = dict(zip(names, [*constants, *inputs], strict=True))
    for eqn in eqns:
      results = evaluate(eqn, jaxprs.read(values, eqn.invars))
      values.update(zip(eqn.outvars, results, strict=True))
    return [jnp.asarray(x) for x in jaxprs.read(values, outputs)]

  evaluate = _loop_as_branch if prefers_branches.value else jaxprs.evaluate
  call = jax.custom_jvp(functools.partial(run, evaluate))
  rule = functools.partial(jax.jvp, functools.partial(run, _loop_as_branch))
  axes = [(x, axis_size(x)) for x in jaxprs.axis_names(closed.jaxpr)]
  call.defjvp(_with_axes(rule, axes))
  results = call(closed.consts, jax.tree.leaves(args))
  return jax.tree.structure(shapes).unflatten(results)


@functools.partial(jax.custom_jvp, nondiff_argnums=(1,))
def to_be_packed(tree: PyTree, code: str) -> PyTree:
  """Returns the input of a lossy code. Differentiating the result raises `ValueError`."""
  return tree


@to_be_packed.defjvp
def _refuse(code, primals, tangents):
  raise ValueError(
    f'the derivative through {code} would be incomplete, since signs, levels and indices have '
    'none: differentiate the uncompressed method, or use an estimator without gradients, as '
    '`learned` does'
  )


@jax.custom_batching.custom_vmap
def any_in_batch(flag: jax.Array) -> jax.Array:
  """Returns a flag; under `vmap`, whether it is true anywhere in the batch.

  A loop on a batched condition would copy its whole carry. Unlike
  `collectives.uniform`, this also covers axes whose names are not known here.
  """
  return flag


@any_in_batch.def_vmap
def _any_in_batch_rule(axis_size, in_batched, flags):
  return any_in_batch(jnp.any(flags)), False


def _loop_as_branch(eqn: Any, args: Sequence[Any]) -> list[Any]:
  """Evaluates an equation, and of a `while` only the first iteration."""
  if eqn.primitive.name != 'while':
    return jaxprs.evaluate(eqn, args)
  test, body = map(core.jaxpr_as_fun, jaxprs.while_programs(eqn))
  of_test, of_body, carry = jaxprs.while_operands(eqn, args)
  (runs,) = test(*of_test, *carry)
  # The tangents of a `cond` on a batched condition cannot be transposed.
  results = jax.lax.cond(
    any_in_batch(runs), lambda x: body(*of_body, *x), list, carry
  )
  return [jnp.where(runs, *x) for x in zip(results, carry, strict=True)]


def _with_axes(
  rule: Callable[..., PyTree], axes: Sequence[tuple[str, int]]
) -> Callable[..., PyTree]:
  """Keeps axes bound for a rule, which JAX may trace after their `vmap` has returned."""

  def bound(*args):
    # Evaluating this program binds one `jit`, which needs no axes.
    trace = jax.make_jaxpr(jax.jit(rule), axis_env=axes, return_shape=True)
    closed, shapes = trace(*args)
    results = core.jaxpr_as_fun(closed)(*jax.tree.leaves(args))
    return jax.tree.structure(shapes).unflatten(results)

  return bound


def _is_inexact(x: Any) -> bool:
  return jnp.issubdtype(jax.typeof(x).dtype, jnp.inexact)

"""Follows a step's own `psum` over the workers' axis, as in synchronized batch normalization.

That axis has the size 1 on the global batch. So a `psum` lowers a value's degree by one, and the
divisor of a `pmean` raises it again; see `facts`.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from typing import Any

import jax
import jax.numpy as jnp

from jax_dsgd._internal import jaxprs, notes
from jax_dsgd.runtime._global_jit import facts
from jax_dsgd.runtime._global_jit.facts import Fact
from jax_dsgd.runtime._global_jit.rules import Context, Rule


def is_sum(eqn: Any, context: Context) -> bool:
  """Whether an equation sums over the workers. Refuses any other use of their axis."""
  names = jax.tree.leaves([eqn.params.get(x) for x in ('axes', 'axis_name')])
  if not (used := [x for x in context.axes if x in names]):
    return False
  start = "wrap_step: the step may use the workers' axis only"
  found = f'{eqn.primitive.name} at {facts.line_of(eqn) or context.line}'
  is_partial = len(used) < len(context.axes)
  if (
    eqn.primitive.name != 'psum'
    or is_partial
    or eqn.params['axis_index_groups']
  ):
    raise ValueError(
      f'{start} in a psum or pmean over all workers, got the {found}'
    )
  if context.is_alone:
    raise ValueError(
      f'{start} outside of a shard_map, and of branches and loops that depend on the batch, '
      f'got the {found}'
    )
  return True


def of_sum(fact: Fact, rule: Rule) -> Fact:
  """Returns the fact of a value's sum over the workers, and completes its rule."""
  dropped = facts.SUM | facts.GLOBAL | facts.LOST | facts.UNEQUAL | facts.LARGE
  fact = fact.changed(drop=dropped)._replace(
    degrees=frozenset(max(x - 1, -4) for x in fact.degrees), error=fact.cause
  )
  rule.summed = fact.degree
  return fact.changed(facts.GLOBAL if len(fact.degrees) < 2 else facts.LOST)


def run_sum(bind: Callable[..., Any], eqn: Any, rule: Rule, x: Any) -> Any:
  """Runs a sum over the workers. Notes its bytes for `audit` if it belongs to the loss."""
  if rule.repeats is not None:
    x = jax.lax.slice_in_dim(x, 0, 1, axis=rule.repeats)
  like = eqn.outvars[0].aval
  nbytes = min(x.size, like.size) * like.dtype.itemsize
  with notes.scope(notes.STATISTIC, nbytes if rule.is_in_loss else 0):
    return jnp.broadcast_to(bind(x), like.shape)


def evaluate(eqn: Any, args: Sequence[Any], axes: Collection[str]) -> list[Any]:
  """Evaluates an equation of the global batch, as the only worker on these axes."""

  def run():
    return jaxprs.evaluate(eqn, args)

  for name in axes:
    run = jax.vmap(run, (), None, axis_name=name, axis_size=1)
  return run()

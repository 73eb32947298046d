"""Evaluates a traced function, with constraints on the layouts of its values."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import jax

from jax_dsgd._internal import jaxprs
from jax_dsgd.planning._shardings.program import (
  CUSTOM,
  DROPPED,
  INLINED,
  RECOMPUTED,
  is_mark,
  live,
  loop_counts,
  places,
)

Constrain = Callable[[int, int, jax.Array], jax.Array]


def evaluate(
  program: Any, inputs: list[Any], constrain: Constrain
) -> list[Any]:
  """Evaluates a program, with a function that constrains the layout of each operand and result.

  Args:
    program: a closed jaxpr.
    inputs: its arguments.
    constrain: called with the place of an operation, the number i of an operand
      or ~i of a result, and the array.
  """
  inputs = [constrain(i, ~0, x) for i, x in enumerate(inputs)]
  results = _evaluate(
    program.jaxpr, program.consts, inputs, constrain, len(inputs)
  )
  return [constrain(~i, 0, x) for i, x in enumerate(results)]


def _evaluate(
  jaxpr: Any,
  consts: list[Any],
  inputs: list[Any],
  constrain: Constrain,
  place: int,
) -> list[Any]:
  values = dict(zip(jaxpr.constvars, consts, strict=True))
  values |= dict(zip(jaxpr.invars, inputs, strict=True))

  for eqn in live(jaxpr):
    name = eqn.primitive.name
    operands = jaxprs.read(values, eqn.invars)
    if name == 'scan':
      results = _evaluate_loop(eqn, operands, constrain, place)
    elif name in INLINED:
      results = _evaluate(*jaxprs.called(eqn), operands, constrain, place)
    elif name in RECOMPUTED:
      results = _evaluate_recomputed(eqn, operands, constrain, place)
    elif name in CUSTOM:
      results = _apply(eqn, _copies(operands, constrain, place))
      results = _copies(results, constrain, place + len(operands))
    elif name in DROPPED:
      results = operands
    elif is_mark(eqn):
      results = _apply(eqn, operands)
    else:
      operands = [constrain(place, i, x) for i, x in enumerate(operands)]
      results = _apply(eqn, operands)
      results = [constrain(place, ~i, x) for i, x in enumerate(results)]
    values |= dict(zip(eqn.outvars, results, strict=True))
    place += len(places(eqn))
  return jaxprs.read(values, jaxpr.outvars)


def _copies(values: list[Any], constrain: Constrain, place: int) -> list[Any]:
  """Constrains the operand and the result of a copy of each value."""
  return [
    constrain(place + i, ~0, constrain(place + i, 0, x))
    for i, x in enumerate(values)
  ]


def _apply(eqn: Any, operands: list[Any]) -> list[Any]:
  """Applies the operation of an equation."""
  params = eqn.primitive.get_bind_params(eqn.params)
  results = eqn.primitive.bind(*operands, **params)
  return results if eqn.primitive.multiple_results else [results]


def _evaluate_recomputed(
  eqn: Any, operands: list[Any], constrain: Constrain, place: int
) -> list[Any]:
  """Evaluates a `jax.checkpoint`."""

  def run(*inputs):
    return _evaluate(*jaxprs.called(eqn), list(inputs), constrain, place)

  return jax.checkpoint(
    run, prevent_cse=eqn.params['prevent_cse'], policy=eqn.params['policy']
  )(*operands)


def _evaluate_loop(
  eqn: Any, operands: list[Any], constrain: Constrain, place: int
) -> list[Any]:
  """Evaluates a `jax.lax.scan`; its places are those of `_walk_loop`."""
  params = eqn.params
  consts, carried = loop_counts(eqn)
  exits = place + len(operands)
  entries = [constrain(place + i, 0, x) for i, x in enumerate(operands)]

  def iterate(carry, slices):
    inputs = [*entries[:consts], *carry, *slices]
    inputs = [constrain(place + i, ~0, x) for i, x in enumerate(inputs)]
    results = _evaluate(
      params['jaxpr'].jaxpr,
      params['jaxpr'].consts,
      inputs,
      constrain,
      exits + len(eqn.outvars),
    )
    carry = [
      constrain(place + consts + i, 1, x)
      for i, x in enumerate(results[:carried])
    ]
    stacked = [
      constrain(exits + i, 0, x) for i, x in enumerate(results) if i >= carried
    ]
    return carry, stacked

  carry, stacked = jax.lax.scan(
    iterate,
    entries[consts : consts + carried],
    entries[consts + carried :],
    length=params['length'],
    reverse=params['reverse'],
    unroll=params['unroll'],
  )
  carry = [constrain(place + consts + i, ~0, x) for i, x in enumerate(carry)]
  return carry + [
    constrain(exits + carried + i, ~0, x) for i, x in enumerate(stacked)
  ]

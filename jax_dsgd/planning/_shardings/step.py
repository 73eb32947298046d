"""A training step as JAX differentiates it: forward pass, recomputation and backward pass.

Only that program tells how often a value is converted, and how long it is kept.
So the function is traced with a mark wherever a plan may convert a value.
"""

from __future__ import annotations

import collections
import dataclasses
import math
from collections.abc import Collection
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.extend import core

from jax_dsgd._internal import jaxprs
from jax_dsgd._internal.unstable import ad
from jax_dsgd.planning._shardings import evaluate
from jax_dsgd.planning._shardings import program as program_lib

# The place of an operation, and the number i of an operand or ~i of a result
Key = tuple[int, int]


class Mark(NamedTuple):
  """A place where a value or its gradient may be converted."""

  key: Key
  is_backward: bool


@dataclasses.dataclass(eq=False)
class Array:
  """An array of the step."""

  size: int
  nbytes: int
  # It has the layout of this mark's result, if True, or of its operand.
  layout: tuple[Mark, bool] | None = None


class Instruction(NamedTuple):
  """An operation of the step. The body of a loop stands once."""

  # A primitive, or 'mark'. A loop has one 'row' for each sliced operand, one
  # 'rows' for each stacked result, and a 'keep' for what it needs to its end.
  name: str
  operands: list[Array]
  results: list[Array]
  mark: Mark | None = None
  since: int | None = None  # the instruction at which the results are allocated


class Step(NamedTuple):
  """The instructions of a step, and how often it passes each mark."""

  instructions: list[Instruction]
  counts: collections.Counter[Mark]


def _transpose_mark(cotangent, x, *, mark):
  return [_mark_p.bind(cotangent, mark=mark._replace(is_backward=True))]


_mark_p = core.Primitive('mark')
_mark_p.def_abstract_eval(lambda x, *, mark: x)


def trace(program: Any, parameters: int, keys: Collection[Key]) -> Step:
  """Traces the gradient of a program's first result, and all its results.

  Args:
    program: a closed jaxpr.
    parameters: how many arguments, from the first, need gradients.
    keys: where to put marks.
  """
  # Only this function must fail if JAX lacks `ad`.
  ad.deflinear2(_mark_p, _transpose_mark)

  def mark(place, number, x):
    if (place, number) not in keys:
      return x
    return _mark_p.bind(x, mark=Mark((place, number), is_backward=False))

  def step(*inputs):
    def loss(params):
      results = evaluate.evaluate(
        program, [*params, *inputs[parameters:]], mark
      )
      return jnp.sum(results[0], dtype=jnp.float32), results

    return jax.grad(loss, has_aux=True, allow_int=True)(inputs[:parameters])

  shapes = [
    jax.ShapeDtypeStruct(x.shape, x.dtype, weak_type=x.weak_type)
    for x in program.in_avals
  ]
  try:
    jaxpr = program_lib.jaxpr_of(step, *shapes).jaxpr
  except (NotImplementedError, ValueError) as error:
    reason = str(error).strip().partition('\n')[0]
    raise ValueError(
      f'plan_shardings: function must have a gradient in reverse mode: {reason}'
    ) from error
  flat = Step([], collections.Counter())
  results = _flatten(jaxpr, list(map(_array, jaxpr.invars)), flat, 1)
  flat.instructions.append(Instruction('keep', results, []))
  _spread_layouts(flat.instructions)
  return flat


def _array(variable: Any) -> Array:
  value = program_lib.value_of(variable)
  return Array(math.prod(value.shape), value.nbytes)


def _flatten(
  jaxpr: Any, inputs: list[Array], step: Step, times: int
) -> list[Array]:
  """Adds the instructions of a program that runs so many times, and returns its results."""
  arrays = dict(zip(jaxpr.invars, inputs, strict=True))

  def read(variable: Any) -> Array:
    if hasattr(variable, 'val') or variable not in arrays:
      return _array(variable)
    return arrays[variable]

  for eqn in program_lib.live(jaxpr):
    name = eqn.primitive.name
    operands = [read(variable) for variable in eqn.invars]
    if name == 'scan':
      results = _flatten_loop(eqn, operands, step, times)
    elif name in jaxprs.CALLS:
      inner, _ = jaxprs.called(eqn)
      results = _flatten(inner, operands, step, times)
    else:
      results = list(map(_array, eqn.outvars))
      mark = eqn.params['mark'] if name == 'mark' else None
      if mark is not None:
        step.counts[mark] += times
        results[0].layout = mark, True
        operands[0].layout = operands[0].layout or (mark, False)
      step.instructions.append(Instruction(name, operands, results, mark))
    arrays |= dict(zip(eqn.outvars, results, strict=True))
  return [read(variable) for variable in jaxpr.outvars]


def _flatten_loop(
  eqn: Any, operands: list[Array], step: Step, times: int
) -> list[Array]:
  """Adds the instructions of a `jax.lax.scan`."""
  add = step.instructions.append
  consts, carried = program_lib.loop_counts(eqn)
  body = eqn.params['jaxpr'].jaxpr
  start = len(step.instructions)
  add(Instruction('keep', operands, []))
  inputs = operands[:consts] + list(map(_array, body.invars[consts:]))
  for i in range(consts, len(operands)):
    name = 'carry' if i < consts + carried else 'row'
    add(Instruction(name, [operands[i]], [inputs[i]]))

  results = _flatten(body, inputs, step, times * eqn.params['length'])
  outputs = list(map(_array, eqn.outvars))
  for i, (result, output) in enumerate(zip(results, outputs, strict=True)):
    if i < carried:
      add(Instruction('carry', [result], [output]))
      carry = inputs[consts + i]
      carry.layout = carry.layout or result.layout
    else:
      add(Instruction('rows', [result], [output], since=start))
  add(Instruction('keep', operands[:consts] + operands[consts + carried :], []))
  return outputs


def _spread_layouts(instructions: list[Instruction]) -> None:
  """Gives each array without a mark the layout of a neighbor."""
  for instruction in reversed(instructions):
    for result in instruction.results:
      for operand in instruction.operands:
        if operand.size == result.size:
          operand.layout = operand.layout or result.layout
  for instruction in instructions:
    known = [x for x in instruction.operands if x.layout]
    if known:
      largest = max(known, key=lambda x: x.size)
      for result in instruction.results:
        result.layout = result.layout or largest.layout

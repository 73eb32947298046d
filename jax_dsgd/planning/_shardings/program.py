"""A traced function as a list of operations, with the values that pass between them."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend import source_info_util

from jax_dsgd._internal import jaxprs
from jax_dsgd.planning._shardings import splits as splits_lib
from jax_dsgd.planning._shardings.splits import Shape, Split

# The kinds of `jaxprs.CALLS`
INLINED = ('jit', 'closed_call')
RECOMPUTED = ('remat2', 'checkpoint')
# These have derivatives of their own, so they are evaluated as a whole.
CUSTOM = ('custom_jvp_call', 'custom_vjp_call')
# The model's own constraints, which a plan replaces
DROPPED = ('sharding_constraint', 'reshard')


@dataclasses.dataclass(eq=False)
class Value:
  """An array of the program."""

  shape: Shape
  itemsize: int
  is_float: bool
  # Whether it depends on an argument, and whether the step needs its gradient
  varies: bool = False
  has_gradient: bool = False
  has_data: bool = False  # whether it depends on more than the parameters

  @property
  def nbytes(self) -> int:
    """The bytes of the whole array."""
    return math.prod(self.shape) * self.itemsize


@dataclasses.dataclass(eq=False)
class Operation:
  """An operation of the program; an argument is one without operands."""

  name: str
  operands: list[Value]
  results: list[Value]
  splits: list[Split]
  flops: float = 0.0
  times: int = 1  # per step, in a loop
  # Its place in the order of evaluation, after the arguments; ~i for result i of
  # the program. None for copies, and inside of what is evaluated as a whole.
  place: int | None = None
  # JAX's records of the line that made it, and of the calls around that
  sources: tuple[Any, ...] = ()
  # For a `jax.shard_map`, the axis of the mesh that each split must run over
  axis_names: tuple[str, ...] = ()

  def __str__(self) -> str:
    shape = max((x.shape for x in self.operands + self.results), key=math.prod)
    line = next(filter(None, map(source_info_util.summarize, self.sources)), '')
    return f'{self.name} of shape {shape}' + (f' at {line}' if line else '')


def copy_of(value: Value, name: str = 'copy', **fields: Any) -> Operation:
  """Returns an operation that changes nothing but the layout."""
  splits = [Split((d,), d) for d in range(len(value.shape))]
  return Operation(
    name, [value], [dataclasses.replace(value)], splits, **fields
  )


def trace(program: Any, parameters: int) -> tuple[list[Operation], list[Value]]:
  """Lists the operations of a program.

  Args:
    program: a closed jaxpr.
    parameters: how many arguments, from the first, need gradients.

  Returns:
    The operations that the results depend on, after one for each argument; and
    the results.
  """
  arguments = []
  for place, variable in enumerate(program.jaxpr.invars):
    value = value_of(variable)
    value.varies = True
    value.has_data = place >= parameters
    value.has_gradient = value.is_float and place < parameters
    splits = [Split((), d) for d in range(len(value.shape))]
    arguments.append(Operation('argument', [], [value], splits, place=place))
  inputs = [operation.results[0] for operation in arguments]
  body: list[Operation] = []
  results = _walk(program.jaxpr, inputs, body, len(inputs))
  return _needed(arguments + body, results), results


def jaxpr_of(function: Callable[..., Any], *args: Any) -> Any:
  """Traces a function of one worker, which may sum over the workers' axes."""
  mesh = jax.sharding.get_abstract_mesh()
  workers = [(name, mesh.shape[name]) for name in mesh.manual_axes]
  return jax.make_jaxpr(function, axis_env=workers)(*args)


def live(jaxpr: Any) -> list[Any]:
  """Returns the equations that the results depend on, or that have effects."""
  needed = {id(variable) for variable in jaxpr.outvars}
  eqns = []
  for eqn in reversed(jaxpr.eqns):
    if eqn.effects or any(id(variable) in needed for variable in eqn.outvars):
      needed.update(map(id, eqn.invars))
      eqns.append(eqn)
  return eqns[::-1]


def is_mark(eqn: Any) -> bool:
  """Returns whether an equation keeps all layouts: it changes a type, or sums over workers."""
  name = eqn.primitive.name
  if name == 'convert_element_type':
    return eqn.invars[0].aval.dtype == eqn.outvars[0].aval.dtype
  return name in (*DROPPED, 'pvary', 'pcast', 'psum', 'psum_invariant')


def places(*eqns: Any) -> list[str]:
  """Returns the name of each place that equations have in the order of evaluation."""
  names = []
  for eqn in eqns:
    name = eqn.primitive.name
    if name == 'scan' or name in CUSTOM:
      names += [name] * (len(eqn.invars) + len(eqn.outvars))
    if name == 'scan':
      names += places(*live(eqn.params['jaxpr'].jaxpr))
    elif name in INLINED + RECOMPUTED:
      names += places(*live(jaxprs.called(eqn)[0]))
    elif name not in CUSTOM and not is_mark(eqn):
      names.append(name)
  return names


def loop_counts(eqn: Any) -> tuple[int, int]:
  """Returns the numbers of constants and of carried values of a `jax.lax.scan`."""
  constants, carry, _ = jaxprs.scan_operands(eqn, eqn.invars)
  return len(constants), len(carry)


def value_of(variable: Any) -> Value:
  """Returns the array that a variable of a jaxpr stands for."""
  aval = variable.aval
  if not hasattr(aval, 'dtype'):  # a token
    return Value(shape=(), itemsize=0, is_float=False)
  is_key = jnp.issubdtype(aval.dtype, jax.dtypes.extended)
  return Value(
    shape=aval.shape,
    itemsize=8 if is_key else aval.dtype.itemsize,
    is_float=jnp.issubdtype(aval.dtype, jnp.inexact),
  )


def _walk(
  jaxpr: Any,
  inputs: list[Value],
  body: list[Operation],
  place: int | None,
) -> list[Value]:
  """Adds the operations of a program to the body, and returns its results."""
  values = dict(zip(jaxpr.invars, inputs, strict=True))

  def read(variable: Any) -> Value:
    # Literals and constants do not vary, and are on all devices.
    if hasattr(variable, 'val') or variable not in values:
      return value_of(variable)
    return values[variable]

  for eqn in live(jaxpr):
    name = eqn.primitive.name
    operands = [read(variable) for variable in eqn.invars]
    if is_mark(eqn):
      results = operands
    elif name == 'scan':
      results = _walk_loop(eqn, operands, body, place)
    elif name in CUSTOM:
      inputs = _copies(operands, body, place, 0)
      results = _walk(jaxprs.called(eqn)[0], inputs, body, None)
      results = _copies(results, body, place, len(operands))
    elif name in jaxprs.CALLS:
      first = len(body)
      results = _walk(jaxprs.called(eqn)[0], operands, body, place)
      for operation in body[first:]:
        operation.sources += (eqn.source_info,) if operation.sources else ()
    else:
      operation = _operation(eqn, operands, place)
      results = operation.results
      body.append(operation)
    values |= dict(zip(eqn.outvars, results, strict=True))
    if place is not None:
      place += len(places(eqn))
  return [read(variable) for variable in jaxpr.outvars]


def _after(place: int | None, count: int) -> int | None:
  return None if place is None else place + count


def _copies(
  values: list[Value], body: list[Operation], place: int | None, offset: int
) -> list[Value]:
  """Adds a copy of each value, at which its layout can be constrained."""
  copies = [
    copy_of(value, place=_after(place, offset + i))
    for i, value in enumerate(values)
  ]
  body += copies
  return [copy.results[0] for copy in copies]


def _walk_loop(
  eqn: Any, operands: list[Value], body: list[Operation], place: int | None
) -> list[Value]:
  """Adds the operations of a `jax.lax.scan`, once for all iterations.

  What the iterations hand on has one layout: that of an operation whose second
  operand is the result of the iteration before.
  """
  consts, carried = loop_counts(eqn)
  depends = any(value.varies for value in operands)
  has_gradient = any(value.has_gradient for value in operands)
  entries = []
  for i, value in enumerate(operands):
    entry = copy_of(value, 'entry', place=_after(place, i))
    (result,) = entry.results
    if i >= consts + carried:
      # One slice of each iteration.
      result.shape = value.shape[1:]
      entry.splits = [Split((d + 1,), d) for d in range(len(result.shape))]
    elif i >= consts:
      result.varies = result.has_data = depends
      result.has_gradient = has_gradient and value.is_float
      entry.splits = [Split((d, d), d) for d in range(len(value.shape))]
    entries.append(entry)
  body += entries

  first = len(body)
  inner = eqn.params['jaxpr'].jaxpr
  inputs = [entry.results[0] for entry in entries]
  exits = _after(place, len(operands))
  results = _walk(inner, inputs, body, _after(exits, len(eqn.outvars)))
  length = eqn.params['length']
  for operation in body[first:]:
    operation.times *= length

  outputs = []
  for i, value in enumerate(results):
    if i < carried:
      entries[consts + i].operands.append(value)
      outputs.append(entries[consts + i].results[0])
    else:
      stack = copy_of(value, place=_after(exits, i))
      stack.results[0].shape = (length, *value.shape)
      stack.splits = [Split((d,), d + 1) for d in range(len(value.shape))]
      body.append(stack)
      outputs.append(stack.results[0])
  return outputs


def _operation(eqn: Any, operands: list[Value], place: int | None) -> Operation:
  """Returns an operation with its splits and its work."""
  name = eqn.primitive.name
  results = [value_of(variable) for variable in eqn.outvars]
  for value in results:
    value.varies = any(x.varies for x in operands)
    value.has_data = any(x.has_data for x in operands)
    value.has_gradient = (
      value.is_float
      and name != 'stop_gradient'
      and any(x.has_gradient for x in operands)
    )

  shapes = [value.shape for value in operands]
  result_shapes = [value.shape for value in results]
  splits = []
  by_axis = {}
  if name == 'shard_map':
    by_axis = splits_lib.of_shard_map(eqn.params)
    splits = list(by_axis.values())
  elif len(set(result_shapes)) == 1 or name == 'split':
    splits = splits_lib.splits_of(name, eqn.params, shapes, result_shapes[0])

  return Operation(
    name,
    operands,
    results,
    splits,
    float(jaxprs.flops(eqn)),
    place=place,
    sources=(eqn.source_info,),
    axis_names=tuple(by_axis),
  )


def _needed(
  operations: list[Operation], results: list[Value]
) -> list[Operation]:
  """Returns the operations that the results need, and unmarks gradients that do not reach them."""
  # A loop needs the results of its last operations at its beginning.
  roots = set(results)
  for operation in operations:
    if operation.name == 'entry':
      roots |= set(operation.operands[1:])
  needed = set(roots)
  reached = {value for value in roots if value.has_gradient}
  kept = []
  for operation in reversed(operations):
    is_argument = not operation.operands and operation.name == 'argument'
    if not is_argument and needed.isdisjoint(operation.results):
      continue
    needed |= set(operation.operands)
    for value in operation.results:
      value.has_gradient &= value in reached
    if any(value.has_gradient for value in operation.results):
      reached |= {value for value in operation.operands if value.has_gradient}
    if any(value.varies for value in operation.results):
      kept.append(operation)
  return kept[::-1]

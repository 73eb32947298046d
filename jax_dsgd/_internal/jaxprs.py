"""Takes jaxprs apart: their calls, their loops, and the work of their equations."""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import jax
from jax.extend import core, source_info_util

from jax_dsgd._internal.unstable import partial_eval

Function = Callable[..., Sequence[Any]]  # from flat arguments to flat results

# Primitives that run another program once, and the parameter that has it
CALLS = {
  'jit': 'jaxpr',
  'closed_call': 'call_jaxpr',
  'eval_jaxpr': 'call_jaxpr',
  'remat2': 'jaxpr',
  'checkpoint': 'jaxpr',
  'custom_jvp_call': 'call_jaxpr',
  'custom_vjp_call': 'call_jaxpr',
}
CONTROL_FLOW = ('cond', 'while', 'scan')
PRODUCTS = ('dot_general', 'conv_general_dilated')


def inner(eqn: Any) -> Iterator[Any]:
  """Yields the programs inside an equation, closed over their constants."""
  for value in eqn.params.values():
    # Under `jax_custom_jvp3` and its like, an object holds the traced function.
    value = getattr(getattr(value, 'traced', None), 'jaxpr', value)
    for x in value if isinstance(value, (tuple, list)) else (value,):
      if isinstance(x, core.ClosedJaxpr):
        yield x
      elif isinstance(x, core.Jaxpr):
        yield core.ClosedJaxpr(x, [None] * len(x.constvars))


def is_call(eqn: Any) -> bool:
  """Whether an equation runs one program on its operands, also if it is none of `CALLS`."""
  arities = [(len(x.jaxpr.invars), len(x.jaxpr.outvars)) for x in inner(eqn)]
  is_other = eqn.primitive.name.startswith((*CONTROL_FLOW, 'reduce'))
  return arities == [(len(eqn.invars), len(eqn.outvars))] and not is_other


def can_inline(eqn: Any) -> bool:
  """Whether an equation is one of `CALLS`, or takes its place under an upgrade flag."""
  is_traced = any(hasattr(x, 'traced') for x in eqn.params.values())
  return eqn.primitive.name in CALLS or (is_traced and is_call(eqn))


def called(eqn: Any) -> tuple[Any, list[Any]]:
  """Returns the program that one of `CALLS` runs, and its constants."""
  program = eqn.params[CALLS[eqn.primitive.name]]
  return getattr(program, 'jaxpr', program), getattr(program, 'consts', [])


def equations(jaxpr: Any) -> Iterator[Any]:
  """Yields the equations of a program, and those of all programs inside it."""
  for eqn in jaxpr.eqns:
    yield eqn
    yield from inner_equations(eqn)


def inner_equations(eqn: Any) -> Iterator[Any]:
  """Yields the equations of all programs inside an equation."""
  for closed in inner(eqn):
    yield from equations(closed.jaxpr)


def axis_names(jaxpr: Any) -> list[str]:
  """Returns the named axes that a program uses."""
  return [x.name for x in jaxpr.effects if hasattr(x, 'name')]


def flops(eqn: Any) -> int:
  """Returns the floating point operations of an equation, without the programs inside it.

  `PRODUCTS` count two per term of their sums, and others one per entry of their results.
  """
  entries = sum(getattr(v.aval, 'size', 0) for v in eqn.outvars)
  if eqn.primitive.name == 'dot_general':
    (contracted, _), _ = eqn.params['dimension_numbers']
    shape = eqn.invars[0].aval.shape
    return 2 * entries * math.prod(shape[axis] for axis in contracted)
  if eqn.primitive.name == 'conv_general_dilated':
    shape = eqn.invars[1].aval.shape
    _, *summed = eqn.params['dimension_numbers'].rhs_spec
    terms = entries * math.prod(shape[axis] for axis in summed)
    # A transposed convolution dilates its input with zeros, which do not count.
    return 2 * terms // math.prod(eqn.params['lhs_dilation'])
  return entries


def while_programs(eqn: Any) -> tuple[Any, Any]:
  """Returns the condition and the body of a `while`."""
  return eqn.params['cond_jaxpr'], eqn.params['body_jaxpr']


def while_operands(eqn: Any, values: Sequence[Any]) -> list[list[Any]]:
  """Splits values into the constants of the condition, those of the body, and the carry."""
  first = eqn.params['cond_nconsts']
  return _split(values, first, first + eqn.params['body_nconsts'])


def scan_operands(eqn: Any, values: Sequence[Any]) -> list[list[Any]]:
  """Splits values into the constants of a `scan`, its carry, and what it scans over."""
  if 'ft_in' in eqn.params:  # jax 0.12
    return list(map(list, eqn.params['ft_in'].update(list(values)).unpack()))
  first = eqn.params['num_consts']
  return _split(values, first, first + eqn.params['num_carry'])


def scan_steps(eqn: Any) -> range:
  """Returns the indices of a `scan`, in the order of its iterations."""
  return range(eqn.params['length'])[:: -1 if eqn.params['reverse'] else 1]


def variables(atoms: Sequence[Any]) -> list[Any]:
  """Returns the distinct variables among the operands of equations."""
  return list(dict.fromkeys(v for v in atoms if isinstance(v, core.Var)))


def read(values: dict[Any, Any], atoms: Sequence[Any]) -> list[Any]:
  """Returns the values of variables and literals."""
  return [values[v] if isinstance(v, core.Var) else v.val for v in atoms]


def bound(closed: Any, args: Sequence[Any]) -> dict[Any, Any]:
  """Returns the values with which a program begins, by variable."""
  names = [*closed.jaxpr.constvars, *closed.jaxpr.invars]
  return dict(zip(names, [*closed.consts, *args], strict=True))


def evaluate(eqn: Any, args: Sequence[Any]) -> list[Any]:
  """Returns the results of an equation. It keeps its source line and its name scopes."""
  place = eqn.source_info
  scopes = source_info_util.current_name_stack() + place.name_stack
  params = eqn.primitive.get_bind_params(eqn.params)
  with source_info_util.user_context(place.traceback, name_stack=scopes):
    with eqn.ctx.manager:
      results = eqn.primitive.bind(*args, **params)
  return list(results) if eqn.primitive.multiple_results else [results]


def needed_for(outputs: Sequence[Any], eqns: Sequence[Any]) -> list[Any]:
  """Returns those of a program's equations from which some values are computed."""
  needed = set(variables(outputs))
  found = []
  for eqn in reversed(eqns):
    if not needed.isdisjoint(eqn.outvars):
      found.append(eqn)
      needed.update(variables(eqn.invars))
  return found[::-1]


def used_inputs(jaxpr: Any) -> list[bool]:
  """Returns for each input whether a result depends on it."""
  return partial_eval.dce_jaxpr(jaxpr, [True] * len(jaxpr.outvars))[1]


def without_dead_code(jaxpr: Any) -> Any:
  """Returns a program with the same inputs, and only the equations that its results need."""
  return partial_eval.dce_jaxpr(jaxpr, [True] * len(jaxpr.outvars), True)[0]


def with_results(jaxpr: Any, results: Sequence[Any]) -> Any:
  """Returns a program that has other values as its results."""
  info = jaxpr.debug_info._replace(result_paths=None)
  return jaxpr.replace(outvars=list(results), debug_info=info)


def at_highest_precision(function: Callable[..., Any], *args: Any) -> Any:
  """Calls a function with all its products of float32 in true float32, whatever they ask for."""
  closed, shapes = jax.make_jaxpr(lambda: function(*args), return_shape=True)()
  results = core.jaxpr_as_fun(_precise(closed))()
  return jax.tree.structure(shapes).unflatten(results)


def as_function(
  jaxpr: Any, inputs: Sequence[Any], outputs: Sequence[Any], eqns: Sequence[Any]
) -> Function:
  """Returns some equations of a program as a function."""
  info = jaxpr.debug_info._replace(arg_names=None, result_paths=None)
  part = core.Jaxpr([], inputs, outputs, eqns, debug_info=info)
  return core.jaxpr_as_fun(core.ClosedJaxpr(part, ()))


def traced_again(eqn: Any, convert: Callable[[Any], Function]) -> Function:
  """Returns a call, a branch or a loop around the converted programs inside it."""
  name = eqn.primitive.name
  programs = list(map(convert, inner(eqn)))

  def cond(index, *args):
    return jax.lax.switch(index, programs, *args)

  def loop(*args):
    test, body = map(convert, while_programs(eqn))
    of_test, of_body, carry = while_operands(eqn, args)

    def goes_on(carry):
      return jax.numpy.asarray(test(*of_test, *carry)[0])

    def step(carry):
      new = body(*of_body, *carry)
      if not while_programs(eqn)[0].out_avals[0].shape:
        return new
      # Under `vmap`, each entry of the condition stops its own part of the carry.
      flags = goes_on(carry)
      return jax.tree.map(functools.partial(_where, flags), list(new), carry)

    return jax.lax.while_loop(lambda x: goes_on(x).any(), step, carry)

  def scan(*args):
    constants, carry, xs = scan_operands(eqn, args)
    steps = scan_steps(eqn)

    def step(carry, x):
      results = programs[0](*constants, *carry, *x)
      return results[: len(carry)], results[len(carry) :]

    carry, ys = jax.lax.scan(
      step, carry, xs, len(steps), steps.step < 0, eqn.params['unroll']
    )
    return [*carry, *ys]

  if can_inline(eqn):
    return programs[0]
  return {'cond': cond, 'while': loop, 'scan': scan}[name]


def _where(flags: Any, new: Any, old: Any) -> Any:
  flags = jax.lax.broadcast_in_dim(flags, new.shape, range(flags.ndim))
  return jax.lax.select(flags, new, old)


def _precise(x: Any) -> Any:
  """Raises the precision in a program, or in the programs that a parameter holds."""
  if isinstance(x, tuple) and x and hasattr(x[0], 'eqns'):
    return jax.tree.map(_precise, x)
  if not isinstance(x, core.Jaxpr):
    return x.map_jaxpr(_precise) if isinstance(x, core.ClosedJaxpr) else x
  eqns = []
  for eqn in x.eqns:
    params = {name: _precise(value) for name, value in eqn.params.items()}
    dtypes = (getattr(v.aval, 'dtype', None) for v in eqn.invars)
    # A kernel may refuse this precision for narrower operands.
    if 'precision' in params and {'float32', 'complex64'} & {*map(str, dtypes)}:
      params['precision'] = (jax.lax.Precision.HIGHEST,) * 2
    eqns.append(eqn.replace(params=params))
  return x.replace(eqns=eqns)


def _split(values: Sequence[Any], first: int, second: int) -> list[list[Any]]:
  return [
    list(x) for x in (values[:first], values[first:second], values[second:])
  ]

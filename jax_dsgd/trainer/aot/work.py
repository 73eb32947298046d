"""Counts the work of a program before it is compiled."""

from __future__ import annotations

import math
from typing import Any

from jax.extend import core


def flops(program: Any, *, remat: bool = True) -> int:
  """Returns the floating point operations of matrix products and convolutions, on all devices.

  XLA's own analysis counts the body of a loop once. Here a scan counts as often
  as it runs, and other loops once. Pallas kernels do not count.

  Args:
    program: the jaxpr.
    remat: whether to count what the backward pass recomputes.

  >>> import jax, jax.numpy as jnp
  >>> def power(x):
  ...   return jax.lax.scan(lambda y, _: (y @ x, None), x, length=3)[0]
  >>> flops(jax.make_jaxpr(power)(jnp.eye(10)).jaxpr)
  6000
  """
  total = 0
  for equation in program.eqns:
    if equation.primitive.name == 'pallas_call':
      continue
    if not remat and 'rematted_computation' in str(
      equation.source_info.name_stack
    ):
      continue
    if equation.primitive.name == 'dot_general':
      (contracted, _), _ = equation.params['dimension_numbers']
      left = equation.invars[0].aval.shape
      (product,) = equation.outvars
      total += 2 * product.aval.size * math.prod(left[i] for i in contracted)
    if equation.primitive.name == 'conv_general_dilated':
      total += _convolution_flops(equation)
    inner = sum(flops(x, remat=remat) for x in _inner_programs(equation))
    total += _runs(equation) * inner
  return total


def _convolution_flops(equation: Any) -> int:
  """Returns two operations per output and kernel entry, without the zeros of a dilated input."""
  kernel = equation.invars[1].aval
  features = kernel.shape[equation.params['dimension_numbers'].rhs_spec[0]]
  outputs = equation.outvars[0].aval.size
  dilation = math.prod(equation.params['lhs_dilation'])
  return 2 * outputs * (kernel.size // features) // dilation


def _runs(equation: Any) -> int:
  """Returns how often an equation runs the program inside of it."""
  if equation.primitive.name == 'scan':
    return equation.params['length']
  if equation.primitive.name == 'shard_map':
    sizes = equation.params['mesh'].shape
    return math.prod(sizes[x] for x in equation.params['newly_manual_axes'])
  return 1


def _inner_programs(equation: Any) -> list[core.Jaxpr]:
  found = []
  for value in equation.params.values():
    for x in value if isinstance(value, (tuple, list)) else (value,):
      if isinstance(x, core.ClosedJaxpr):
        found.append(x.jaxpr)
      elif isinstance(x, core.Jaxpr):
        found.append(x)
  return found

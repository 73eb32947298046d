"""Counts the work of a program before it is compiled."""

from __future__ import annotations

import math
from typing import Any

from jax_dsgd._internal import jaxprs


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
    if equation.primitive.name in jaxprs.PRODUCTS:
      total += jaxprs.flops(equation)
    inner = sum(flops(x.jaxpr, remat=remat) for x in jaxprs.inner(equation))
    total += _runs(equation) * inner
  return total


def _runs(equation: Any) -> int:
  """Returns how often an equation runs the program inside of it."""
  if equation.primitive.name == 'scan':
    return equation.params['length']
  if equation.primitive.name == 'shard_map':
    sizes = equation.params['mesh'].shape
    return math.prod(sizes[x] for x in equation.params['newly_manual_axes'])
  return 1

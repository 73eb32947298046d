"""Counts the work of a program before it is compiled."""

from __future__ import annotations

import math
from typing import Any

from jax_dsgd._internal import jaxprs


def flops(
  program: Any, *, remat: bool = True, platform: str | None = None
) -> int:
  """Returns the floating point operations of matrix products and convolutions, on all devices.

  XLA's own analysis counts the body of a loop once. Here a scan counts as often
  as it runs, and other loops once. Pallas kernels do not count.

  Args:
    program: the jaxpr.
    remat: whether to count what the backward pass recomputes.
    platform: whose branch of `platform_dependent` counts, such as 'cuda'; None for all.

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
    inner = sum(
      flops(x.jaxpr, remat=remat, platform=platform)
      for x in _inner(equation, platform)
    )
    total += _runs(equation) * inner
  return total


def _inner(equation: Any, platform: str | None) -> list[Any]:
  """Returns the programs inside an equation that run on a platform."""
  programs = list(jaxprs.inner(equation))
  names = equation.params.get('branches_platforms')
  if not (platform and names):
    return programs
  pairs = zip(programs, names, strict=True)  # The default is last.
  return [x for x, y in pairs if y is None or platform in y][:1]


def _runs(equation: Any) -> int:
  """Returns how often an equation runs the program inside of it."""
  if equation.primitive.name == 'scan':
    return equation.params['length']
  if equation.primitive.name == 'shard_map':
    sizes = equation.params['mesh'].shape
    return math.prod(sizes[x] for x in equation.params['newly_manual_axes'])
  return 1

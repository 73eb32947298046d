"""Cancels the root of a sum over the examples, as in a squared norm and in its derivative."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

import numpy as np
from jax.extend import core

from jax_dsgd.runtime._global_jit import facts
from jax_dsgd.runtime._global_jit.facts import Cause, Fact


class Root(NamedTuple):
  """A value that is a power of a root, times a factor without a sum."""

  source: Any  # the `Examples` of its program, and its equation
  of_sum: int  # the degree of what is under it
  power: int = 1
  of_factor: int = 0


def of_result(
  eqn: Any, operands: Sequence[Fact], fact: Fact, source: Any
) -> Fact:
  """Returns the fact of a result with its `Root`, or without its cause once that cancels."""
  name, total = eqn.primitive.name, facts.SUM | facts.PARAMS
  if name == 'sqrt' and fact.bits & total == total and not operands[0].cause:
    is_single = len(operands[0].degrees) == 1
    return fact._replace(
      root=Root(source, operands[0].degree) if is_single else None
    )

  roots = [x.root for x in operands if x.root]
  if len({x.source for x in roots}) != 1:
    return fact
  if name in ('add_any', 'convert_element_type') and roots == roots[:1] * len(
    operands
  ):
    return fact._replace(root=roots[0])
  exponents = {
    'mul': (1, 1),
    'div': (1, -1),
    'square': (2,),
    'integer_pow': (eqn.params.get('y'),),
  }.get(name)
  if name == 'pow' and (y := _number(eqn.invars[1], source[0].rules)) in (1, 2):
    exponents = int(y), 0
  other = facts.join([x for x in operands if not x.root])
  is_plain = not (other.cause or other.bits & (facts.SUM | facts.EXAMPLES))
  if not exponents or not is_plain or len(other.degrees) != 1:
    return fact
  terms = list(zip(exponents, operands, strict=True))
  power = sum(n * x.root.power for n, x in terms if x.root)
  degree = sum(n * (x.root.of_factor if x.root else x.degree) for n, x in terms)
  if power not in (0, 2):
    return fact._replace(root=roots[0]._replace(power=power, of_factor=degree))
  if not power:
    program, root = roots[0].source
    program.rules[root].cancels = True
  fact = fact.changed(drop=facts.ROUNDED | (0 if power else facts.SUM))
  degrees = frozenset({degree + roots[0].of_sum * power // 2})
  return fact._replace(degrees=degrees, cause=Cause(), error=Cause())


def _number(atom: Any, equations: Iterable[Any]) -> float:
  """Returns a literal exponent, or the difference that its derivative has; else NaN."""
  if isinstance(atom, core.Literal) and not np.ndim(atom.val):
    return float(atom.val)
  for eqn in equations:
    if eqn.primitive.name == 'sub' and eqn.outvars[0] is atom:
      return _number(eqn.invars[0], ()) - _number(eqn.invars[1], ())
  return float('nan')

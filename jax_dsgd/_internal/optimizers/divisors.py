"""Finds what an optimizer divides each entry of its step by, such as Adam's sqrt(nu) + eps.

A divisor is a factor of the step that is computed from a stored second moment. It is evaluated as
if this step's gradient were zero, so it is known before the exchange, and equal on all workers.
"""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from jax_dsgd._internal import jaxprs
from jax_dsgd._internal.optimizers import facts
from jax_dsgd._internal.unstable import ad

Lazy = Callable[[], jax.Array]  # Only what a divisor needs is evaluated.
_LAYOUTS = ('reshape', 'slice', 'split', 'squeeze', 'transpose', 'unstack')


@dataclasses.dataclass(frozen=True)
class Divisor:
  """What a step is divided by.

  Attributes:
    value: computes the divisor.
    moments: the positions of its second moments among the program's arguments.
    centers: those of the momenta whose square is subtracted from a moment.
    is_of_gradient: whether the moments are known to measure each entry of the given gradient.
  """

  value: Lazy
  moments: frozenset[int]
  centers: frozenset[int]
  is_of_gradient: bool


class _Value(NamedTuple):
  """A variable of the optimizer's program."""

  # The value if gradients, momenta and parameters were 0; None if it would be 0 too
  at_rest: Lazy | None
  # The positions of the stored second moments that enter `at_rest`, and of their centers
  moments: frozenset[int] = frozenset()
  centers: frozenset[int] = frozenset()
  # The stored momenta that enter the value
  momenta: frozenset[int] = frozenset()
  divisor: Divisor | None = None  # what a step has been divided by so far


def result_divisors(
  closed: Any, known: facts.Facts, args: Sequence[Any]
) -> list[Divisor | None]:
  """Returns the divisor of each result of a program, or None, given the facts of its values."""
  inputs = known.read(closed.jaxpr.invars)
  values = [
    _Value(
      at_rest=functools.partial(jnp.asarray, x),
      moments=frozenset([i] if fact.degree else []),
      momenta=frozenset([i] if fact.terms & facts.MOMENTUM else []),
    )
    for i, (x, fact) in enumerate(zip(args, inputs, strict=True))
  ]
  return [x.divisor for x in _run(closed, known, values)]


def _run(
  closed: Any, known: facts.Facts, operands: Sequence[_Value]
) -> list[_Value]:
  """Returns the results of a program, following its calls and branches, but no loops."""
  jaxpr = closed.jaxpr
  constants = jaxprs.bound(closed, operands)
  values = {v: constants.pop(v) for v in jaxpr.invars}

  def read(atom):
    (fact,) = known.read([atom])
    if jaxprs.variables([atom]) and atom in values:
      value = values[atom]
    else:
      value = _Value(lambda: jaxprs.read(constants, [atom])[0])
    is_step = fact.terms & facts.STEP and (fact.degree or 0) <= 1
    if is_step or fact.terms & facts.WEIGHTS or fact.value == 0:
      momenta = value.momenta if is_step else frozenset()
      return _Value(None, momenta=momenta, divisor=value.divisor)
    return value

  for eqn in jaxpr.eqns:
    operands = list(map(read, eqn.invars))
    results = _lazy_results(eqn, [x.at_rest for x in operands])
    moments, centers, momenta = (
      frozenset().union(*(getattr(x, name) for x in operands))
      for name in ('moments', 'centers', 'momenta')
    )
    if eqn.primitive.name == 'sub' and operands[0].moments:
      centers |= operands[1].momenta - operands[0].momenta
    if not any(results):
      moments = frozenset()
    divisors = _divisors(eqn, known.read(eqn.invars), operands)
    for v, result, divisor in zip(eqn.outvars, results, divisors, strict=True):
      values[v] = _Value(result, moments, centers, momenta, divisor)
  return list(map(read, jaxpr.outvars))


def _divisors(
  eqn: Any, inputs: list[facts.Fact], operands: list[_Value]
) -> list[Divisor | None]:
  """Returns the divisor of each result of an equation."""
  name, shape = eqn.primitive.name, eqn.outvars and eqn.outvars[0].aval.shape
  none: list[Divisor | None] = [None] * len(eqn.outvars)
  if not any(x.moments or x.divisor for x in operands):
    return none
  if name == 'cond' or jaxprs.can_inline(eqn):
    first = int(name == 'cond')
    branches = (
      _run(x, facts.analyze(x.jaxpr, inputs[first:]), operands[first:])
      for x in jaxprs.inner(eqn)
    )
    return [_first_divisor(x) for x in zip(*branches, strict=True)]
  if name in _LAYOUTS and (old := operands[0].divisor):
    values = _lazy_results(eqn, [old.value])
    return [dataclasses.replace(old, value=x) for x in values]
  if name == 'optimization_barrier':
    return [x.divisor for x in operands]
  if name == 'dot_general' or len(none) != 1:
    return none

  for i in {'mul': (0, 1), 'div': (0,)}.get(name, ()):
    step, factor = operands[i], operands[1 - i]
    is_step = (
      inputs[i].terms & facts.STEP and not inputs[i].terms & facts.MATRIX
    )
    is_factor = factor.moments and eqn.invars[1 - i].aval.size > 1
    if is_step and is_factor and not step.moments:
      value = functools.partial(_divided, step, factor, name == 'mul', shape)
      old = step.divisor or factor
      moments = old.moments | factor.moments
      is_even = not inputs[1 - i].sources & facts.RESCALED
      return [Divisor(value, moments, old.centers | factor.centers, is_even)]
  pairs = zip(operands, eqn.invars, strict=True)
  return [_first_divisor([x for x, v in pairs if v.aval.shape == shape])]


def _divided(
  step: _Value, factor: _Value, is_inverse: bool, shape: Any
) -> jax.Array:
  """Returns the divisor of a step after one more factor."""
  assert factor.at_rest is not None
  x = jnp.broadcast_to(factor.at_rest().astype(jnp.float32), shape)
  if is_inverse:  # Adagrad's factor is 0 where its second moment is.
    x = jnp.where(x == 0, 0, 1 / x)
  return x * step.divisor.value() if step.divisor else x


def _first_divisor(values: Sequence[_Value]) -> Divisor | None:
  return next((x.divisor for x in values if x.divisor), None)


def _lazy_results(eqn: Any, operands: list[Lazy | None]) -> list[Lazy | None]:
  """Returns the results of an equation. None stands for zero, as does a division by it."""
  is_product = eqn.primitive.name in ('mul', 'div', 'dot_general')
  if not all(operands) and (is_product or not any(operands)):
    return [None] * len(eqn.outvars)

  @functools.cache
  def results():
    pairs = zip(operands, eqn.invars, strict=True)
    args = [x() if x else ad.zeros_like_aval(v.aval) for x, v in pairs]
    return jaxprs.evaluate(eqn, args)

  return [lambda i=i: results()[i] for i in range(len(eqn.outvars))]

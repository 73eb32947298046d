"""A forward analysis of jaxprs, through their calls, branches and loops."""

from __future__ import annotations

import abc
from collections.abc import Callable, Sequence
from typing import Any, Generic, TypeVar

from jax.extend import core

from jax_dsgd._internal import jaxprs

Fact = TypeVar('Fact')


class Analysis(abc.ABC, Generic[Fact]):
  """Finds a fact about each value of a program, from those of its inputs.

  Attributes:
    known: the facts so far, by variable.
  """

  def __init__(self):
    self.known: dict[Any, Fact] = {}

  @abc.abstractmethod
  def constant(self, atom: Any) -> Fact:
    """Returns the fact of a literal or a constant."""

  @abc.abstractmethod
  def join(self, facts: Sequence[Fact]) -> Fact:
    """Returns the fact of a value that may be any of these. Joins must not grow forever."""

  @abc.abstractmethod
  def primitive(self, eqn: Any, operands: list[Fact]) -> list[Fact]:
    """Returns the facts of the results of an equation that is not entered."""

  def choice(self, eqn: Any, condition: Fact, cases: Sequence[Fact]) -> Fact:
    """Returns the fact of a result of a `cond` or a `while`."""
    del eqn
    return self.join([*cases, condition])

  def inside(self, eqn: Any, jaxpr: Any, operands: list[Fact]) -> list[Fact]:
    """Returns the facts of the results of a program inside an equation."""
    del eqn
    return self.run(jaxpr, operands)

  def run(self, jaxpr: Any, inputs: Sequence[Fact]) -> list[Fact]:
    """Returns the facts of a program's results."""
    self.known.update(zip(jaxpr.invars, inputs, strict=True))
    for eqn in jaxpr.eqns:
      results = self.equation(eqn, self.read(eqn.invars))
      self.known.update(zip(eqn.outvars, results, strict=True))
    return self.read(jaxpr.outvars)

  def read(self, atoms: Sequence[Any]) -> list[Fact]:
    """Returns the facts of variables, constants and literals."""
    return [
      self.known[x]
      if isinstance(x, core.Var) and x in self.known
      else self.constant(x)
      for x in atoms
    ]

  def equation(self, eqn: Any, operands: list[Fact]) -> list[Fact]:
    """Returns the facts of the results of any equation."""
    name = eqn.primitive.name
    programs = [x.jaxpr for x in jaxprs.inner(eqn)]
    if name == 'cond':
      branches = [self.inside(eqn, x, operands[1:]) for x in programs]
      cases = zip(*branches, strict=True)
      return [self.choice(eqn, operands[0], x) for x in cases]
    if name == 'while':
      test, body = (x.jaxpr for x in jaxprs.while_programs(eqn))
      of_test, of_body, start = jaxprs.while_operands(eqn, operands)
      carry = self.fixed_point(
        lambda carry: self.inside(eqn, body, of_body + carry), start
      )
      (condition,) = self.inside(eqn, test, of_test + carry)
      return [self.choice(eqn, condition, [x]) for x in carry]
    if name == 'scan':
      constants, start, xs = jaxprs.scan_operands(eqn, operands)
      results = []

      def step(carry):
        results[:] = self.inside(eqn, programs[0], constants + carry + xs)
        return results[: len(carry)]

      return self.fixed_point(step, start) + results[len(start) :]
    if jaxprs.is_call(eqn):
      return self.inside(eqn, programs[0], operands)
    return self.primitive(eqn, operands)

  def fixed_point(
    self, step: Callable[[list[Fact]], Sequence[Fact]], carry: list[Fact]
  ) -> list[Fact]:
    """Returns what a state or the carry of a loop may hold after any number of steps."""
    while True:
      grown = [self.join(x) for x in zip(carry, step(carry), strict=True)]
      if grown == carry:
        return carry
      carry = grown


class Dependence(Analysis[bool]):
  """Finds which values depend on something that a subclass recognizes along a named axis."""

  def __init__(self, axis_name: str):
    super().__init__()
    self.axis_name = axis_name

  def constant(self, atom: Any) -> bool:
    """Returns False, since a constant depends on nothing."""
    return False

  def join(self, facts: Sequence[bool]) -> bool:
    """Whether any of the values is dependent."""
    return any(facts)


class Sets(Analysis[frozenset[Any]]):
  """Finds for each value a set of things from which it follows."""

  def constant(self, atom: Any) -> frozenset[Any]:
    """Returns the empty set."""
    return frozenset()

  def join(self, facts: Sequence[frozenset[Any]]) -> frozenset[Any]:
    """Returns the union."""
    return frozenset().union(*facts)

"""Finds where an optimizer clips the gradient, and makes it clip as if that were f times as long.

A norm is any size of this step's gradient, such as that of the whole model, of a unit, or of the
largest entry. One that meets a threshold is multiplied by f, and its square by f^2. A bound on
the entries themselves is divided by f.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

from jax_dsgd._internal import dataflow, jaxprs
from jax_dsgd._internal.optimizers import facts
from jax_dsgd._internal.optimizers.facts import Fact

Variables = frozenset[Any]
_SIZES = (
  'abs',
  'dot_general',
  'reduce_max',
  'reduce_min',
  'reduce_sum',
  'sqrt',
)


class Clipping(NamedTuple):
  """The variables of a program that take part in clipping.

  Attributes:
    norms: those that hold a norm which is compared with a threshold.
    bounded: those that hold entries after a `min`, `max` or `clamp`.
    replaced: those in which a `where` has replaced large entries, which no factor corrects.
  """

  norms: Variables = frozenset()
  bounded: Variables = frozenset()
  replaced: Variables = frozenset()


def find_clipping(jaxpr: Any, known: facts.Facts) -> Clipping:
  """Returns where a program clips, given its facts.

  The norm in a trust ratio or in a normalization has no threshold, or only an epsilon.
  """
  analysis = _Norms(known)
  analysis.run(jaxpr, [frozenset()] * len(jaxpr.invars))
  # A norm inherits the factor of those from which it is computed.
  compared = analysis.compared
  norms = {v for v in compared if not analysis.sources[v] & compared}
  return Clipping(*map(frozenset, (norms, analysis.bounded, analysis.replaced)))


def is_norm(eqn: Any, result: Fact) -> bool:
  """Whether an equation computes a size of this step's gradients, and not of a momentum."""
  is_size = eqn.primitive.name in _SIZES and not result.terms & facts.STEP
  is_fresh = not result.sources & facts.HISTORY
  return is_size and is_fresh and result.degree in (1, 2)


def is_bound(eqn: Any, operands: Sequence[Fact]) -> bool:
  """Whether an equation limits the entries of this step's gradient, or their magnitudes."""
  name = eqn.primitive.name
  x = _against_constants(operands)
  if name not in ('clamp', 'max', 'min') or x is None or x.degree != 1:
    return False
  is_gradient = x.terms & (facts.STEP | facts.DIFFERENCE) == facts.GRADIENT
  is_limit = any(y.degree is None and y.value != 0 for y in operands)
  return is_limit and (is_gradient or (name == 'min' and not x.terms))


def _against_constants(operands: Sequence[Fact]) -> Fact | None:
  """Returns the operand that follows this step's gradient, if no other depends on any gradient."""
  found = [x for x in operands if x.degree is not None]
  is_single = len(found) == 1 and not found[0].sources & facts.HISTORY
  return found[0] if is_single and found[0].degree else None


class _Norms(dataflow.Sets):
  """Finds the last norms from which each value is computed."""

  def __init__(self, known: facts.Facts):
    super().__init__()
    self.facts = known
    self.compared, self.bounded, self.replaced = set(), set(), set()
    self.sources: dict[Any, Variables] = {}  # the norms within each norm
    self._roots = set()  # the scalar Euclidean norms
    self._tests = set()  # the comparisons of entries with a threshold

  def inside(
    self, eqn: Any, jaxpr: Any, operands: list[Variables]
  ) -> list[Variables]:
    """Finds the facts of this very call, since calls such as `jnp.clip` share their programs."""
    if jaxprs.is_call(eqn):
      self.facts.run(jaxpr, self.facts.read(eqn.invars))
    return self.run(jaxpr, operands)

  def primitive(self, eqn: Any, operands: list[Variables]) -> list[Variables]:
    """Records the norms that meet a threshold, and the entries that meet a bound."""
    if len(eqn.outvars) != 1:
      return [frozenset()] * len(eqn.outvars)
    name, (result,) = eqn.primitive.name, eqn.outvars
    inputs, (fact,) = self.facts.read(eqn.invars), self.facts.read([result])
    is_scalar = getattr(result.aval, 'size', 0) == 1

    # The norm of a clipped gradient is a new one.
    pairs = list(zip(inputs, operands, strict=True))
    found = self.join([y for x, y in pairs if not x.terms & facts.STEP])
    if is_norm(eqn, fact):
      self.sources[result] = found.union(
        *(self.sources[v] for v in found - self._tests)
      )
      if name == 'sqrt' and is_scalar and fact.degree == 1:
        self._roots.add(result)
      return [frozenset([result])]

    # Only a Euclidean norm is known to be clipped by earlier ones, unlike Adamax's entries.
    has_threshold = facts.has_threshold(eqn, inputs)
    if has_threshold and is_scalar and found & self._roots:
      self.compared |= found & self._roots
    elif is_bound(eqn, inputs):
      self.bounded.add(result)
    elif has_threshold and _against_constants(inputs):
      self.compared |= found - self._tests
      if not is_scalar and result.aval.dtype == bool:
        self._tests.add(result)
        return [found | {result}]
    elif name == 'select_n' and operands[0] & self._tests:
      # A case without a norm of its own would stay at the threshold.
      is_limit = (not (x.degree or x.value == 0 or y) for x, y in pairs[1:])
      if fact.terms & facts.GRADIENT and fact.degree == 1 and any(is_limit):
        self.replaced.add(result)
    return [self.join(operands) if fact.terms & facts.STEP else found]

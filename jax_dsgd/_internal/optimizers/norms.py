"""Finds the norms of the gradient by which an optimizer clips it."""

from __future__ import annotations

from typing import Any

from jax_dsgd._internal import dataflow
from jax_dsgd._internal.optimizers import facts

Norms = frozenset[Any]  # the variables that hold norms


def clipping_norms(jaxpr: Any, known: facts.Facts) -> Norms:
  """Returns the norms that are compared with a threshold, given the facts of a program.

  The norm in a trust ratio or in a normalization has no threshold, or only an epsilon.
  """
  analysis = _Scalars(known)
  analysis.run(jaxpr, [frozenset()] * len(jaxpr.invars))
  return analysis.compared


def is_norm(eqn: Any, result: facts.Fact) -> bool:
  """Whether an equation computes a norm of this step's gradients, and not of a momentum."""
  is_root = eqn.primitive.name == 'sqrt' and eqn.outvars[0].aval.size == 1
  return is_root and result.degree == 1 and not result.sources & facts.HISTORY


class _Scalars(dataflow.Sets):
  """Finds the norms from which each scalar is computed."""

  def __init__(self, known: facts.Facts):
    super().__init__()
    self.facts = known
    self.compared: Norms = frozenset()

  def primitive(self, eqn: Any, operands: list[Norms]) -> list[Norms]:
    """Records the norms that meet a threshold."""
    count = len(eqn.outvars)
    if count != 1 or eqn.outvars[0].aval.size != 1:
      return [frozenset()] * count
    if is_norm(eqn, *self.facts.read(eqn.outvars)):
      return [frozenset(eqn.outvars)]
    if facts.has_threshold(eqn, self.facts.read(eqn.invars)):
      self.compared |= self.join(operands)
    return [self.join(operands)]

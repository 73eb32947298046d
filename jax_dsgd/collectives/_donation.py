"""Which operands the stages of a cut may overwrite.

Variables decide that, so each piece is compiled once. Since two variables can hold the same
array, a stage first copies each donated operand that something else still needs.
"""

from __future__ import annotations

import collections
from collections.abc import Collection, Iterable, Sequence
from typing import Any

import jax
import jax.numpy as jnp

from jax_dsgd._internal import jaxprs, leaves


class Ownership:
  """Follows the variables of a program through its stages.

  Attributes:
    free: those that any stage may overwrite at their last use.
    lent: those that only a loop that communicates may overwrite.
  """

  def __init__(self, free: Iterable[Any], lent: Iterable[Any]):
    self.free, self.lent = set(free), set(lent)

  def of_piece(
    self, inputs: Sequence[Any], outputs: Sequence[Any], last: Collection[Any]
  ) -> list[int]:
    """Returns the positions of the inputs whose memory an output of equal size can take."""
    wanted = collections.Counter((v.aval.size, v.aval.dtype) for v in outputs)
    donated = []
    for i in _positions(inputs, self.free.intersection(last)):
      kind = inputs[i].aval.size, inputs[i].aval.dtype
      wanted[kind] -= 1
      donated += [i] * (wanted[kind] >= 0)
    self.free.update(outputs)
    return donated

  def of_nested(self, eqn: Any, last: Collection[Any]) -> list[int]:
    """Returns the positions of a loop's carry that it may overwrite if it communicates."""
    self.lent.update(eqn.outvars)  # They may be its operands.
    if eqn.primitive.name != 'while':
      return []
    *_, carry = jaxprs.while_operands(eqn, range(len(eqn.invars)))
    owned = _positions(eqn.invars, (self.free | self.lent).intersection(last))
    donated = sorted({*carry} & {*owned})
    free = [i for i in donated if eqn.invars[i] in self.free]
    self.free.update(eqn.outvars[i - carry[0]] for i in free)
    return donated


def in_order(outputs: list[Any], donated: list[Any], eqns: Any) -> list[Any]:
  """Sorts outputs by the last donated input that each needs, since JAX pairs them in order."""
  last = {v: i for i, v in enumerate(donated)}
  for eqn in eqns:
    found = [last.get(v, -1) for v in jaxprs.variables(eqn.invars)]
    last |= dict.fromkeys(eqn.outvars, max(found, default=-1))
  return sorted(outputs, key=last.__getitem__)


def unshared(
  operands: Sequence[Any], donated: Collection[int], held: Iterable[int]
) -> list[Any]:
  """Copies the donated operands that occur twice, or whose id is among those held elsewhere."""
  operands, donated = list(operands), set(donated)
  seen = {*held, *(id(x) for i, x in enumerate(operands) if i not in donated)}
  for i in sorted(donated):
    if id(operands[i]) in seen and isinstance(operands[i], jax.Array):
      operands[i] = jnp.copy(operands[i])
    seen.add(id(operands[i]))
  return operands


def _positions(atoms: Sequence[Any], owned: Collection[Any]) -> list[int]:
  return [
    i
    for i, v in enumerate(atoms)
    if jaxprs.variables([v]) and v in owned and leaves.is_bulk(v.aval)
  ]

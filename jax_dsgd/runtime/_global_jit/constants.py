"""Compares the constants of a step's two traces, to find the sizes of the batch among them."""

from __future__ import annotations

from typing import Any

import numpy as np
from jax.extend import core

from jax_dsgd._internal import jaxprs
from jax_dsgd.runtime._global_jit import axes, facts
from jax_dsgd.runtime._global_jit.facts import Fact, Reason
from jax_dsgd.runtime._global_jit.rules import Context, Rule

# A value on one worker's examples, and on the global batch
Pair = tuple[Any, ...]

_LARGEST_RANK = 8


class Constants:
  """The constants of a program and of its twin.

  Attributes:
    shapes: by variable, the shapes that it has turned into arrays, as Keras's mean does.
  """

  def __init__(
    self, part: Any, whole: Any, context: Context, made_by: dict[int, Any]
  ):
    self.shapes: dict[Any, Pair] = {}
    self._context = context
    self._made_by = made_by
    self._values = dict(zip(part.jaxpr.constvars, part.consts, strict=True))
    self._values |= zip(whole.jaxpr.constvars, whole.consts, strict=True)
    # The operands of a call have no twins, so its constants are paired by their order.
    own, others = part.jaxpr.constvars, whole.jaxpr.constvars
    is_alike = [x.aval.dtype for x in own] == [x.aval.dtype for x in others]
    self._twins = (
      dict(zip(map(id, own), others, strict=True)) if is_alike else {}
    )

  def compared(self, eqn: Any, fact: Fact, atom: Any, twin: Any) -> Fact:
    """Completes the fact of an operand by what its twin shows."""
    twin = self._twins.get(id(twin), twin)
    own, whole = (
      x.val if isinstance(x, core.Literal) else self._values.get(x)
      for x in (atom, twin)
    )
    if own is not None and whole is not None:
      fact = self._fact(eqn, own, whole)
      if not isinstance(twin, core.Literal) or np.ndim(whole):
        fact = fact.local()
    if axes.axis_of(atom, twin, self._context.count) is not None:
      return fact.changed(facts.EXAMPLES | facts.AXIS)
    if fact.bits & facts.AXIS and twin is not atom:
      # JAX left out a sum over one example.
      source = self._made_by.get(id(atom), eqn)
      is_backward = bool(source) and self._context.runs_backward(source)
      return fact.summed().changed(facts.GRADIENT * is_backward).local()
    return fact

  def folded(self, eqn: Any, twin: Any) -> tuple[Fact, Rule] | None:
    """Follows the shapes through an equation. Returns a fact and a rule if it gives a size."""
    operands = jaxprs.variables(eqn.invars)
    for atoms in zip(operands, jaxprs.variables(twin.invars), strict=False):
      if _is_shape(*(pair := tuple(map(self._values.get, atoms)))):
        self.shapes[atoms[0]] = tuple(map(np.asarray, pair))
    if len(operands) != 1 or operands[0] not in self.shapes:
      return None
    if not (pair := _evaluate(eqn, self.shapes[operands[0]])):
      return None
    if not pair[0].ndim:
      return self._fact(eqn, *pair), Rule(size=pair[1])
    self.shapes[eqn.outvars[0]] = pair
    return None

  def passed_on(self, eqn: Any, jaxpr: Any) -> dict[Any, Pair]:
    """Returns the shapes that a call, a branch or a `scan` passes to a program inside it."""
    name = eqn.primitive.name
    operands = {'cond': eqn.invars[1:], 'while': ()}.get(name, eqn.invars)
    if name == 'scan':
      operands = jaxprs.scan_operands(eqn, operands)[0]
    return {
      v: self.shapes[x]
      for v, x in zip(jaxpr.invars, operands, strict=False)
      if isinstance(x, core.Var) and x in self.shapes
    }

  def _fact(self, eqn: Any, own: Any, whole: Any) -> Fact:
    fact, reason = facts.of_constant(own, whole, self._context.count)
    if reason != Reason.NONE:
      fact = fact._replace(cause=self._context.cause(reason, eqn))
    return fact.local() if self._context.is_alone else fact


def _is_shape(own: Any, whole: Any) -> bool:
  if not (isinstance(own, np.ndarray) and isinstance(whole, np.ndarray)):
    return False
  is_small = (
    own.shape == whole.shape and own.ndim == 1 and own.size <= _LARGEST_RANK
  )
  return is_small and not np.array_equal(own, whole)


def _evaluate(eqn: Any, pair: Pair) -> Pair:
  """Returns the result of an operation on a shape; () if it is none of the usual ones."""
  name = eqn.primitive.name
  if name == 'reduce_prod':
    pair = tuple(x.prod(eqn.params['axes']) for x in pair)
  elif name == 'slice' and not eqn.params['strides']:
    bounds = eqn.params['start_indices'], eqn.params['limit_indices']
    pair = tuple(x[tuple(map(slice, *bounds))] for x in pair)
  elif name not in ('convert_element_type', 'copy', 'device_put', 'squeeze'):
    return ()
  like = eqn.outvars[0].aval
  return tuple(np.asarray(x, like.dtype).reshape(like.shape) for x in pair)

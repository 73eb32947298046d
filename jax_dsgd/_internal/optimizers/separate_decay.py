"""Runs the traced step of an optimizer, and follows its penalties to the updates.

A penalty, such as weight decay, is a function of the parameters that is added to a step.
The penalty's part in later values is found with all their factors held fixed, so it has
the optimizer's own mask and schedule. A stored moving average enters with the part 1, which
becomes its decay rate on the way to the sum that updates it.
"""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp

from jax_dsgd._internal import buffers, jaxprs
from jax_dsgd._internal.optimizers import facts, norms
from jax_dsgd._internal.optimizers.facts import Fact

# From a leaf's gradient and memory to new ones
Correct = Callable[[jax.Array, Any], tuple[jax.Array, Any]]
# Values, the penalty in each or None, and the memory of each leaf
Results = tuple[list[Any], list[Any], Any]

_LINEAR_STEPS = (
  'mul',
  'integer_pow',
  'convert_element_type',
  'reshape',
  'pvary',
)


@dataclasses.dataclass(frozen=True)
class Evaluator:
  """Evaluates a jaxpr, and tracks the part of each value that a penalty contributes.

  Attributes:
    correct: changes each gradient where it enters a momentum.
    units: by the index of a leaf, the divisor of a penalty that is added to its gradient.
    clipping: the variables with which the gradient is clipped.
    norm_factor: the factor f of `norms`.
    move_bound: from a bound on the mean gradient's entries to one on the worker's.
    counts: the step counts of the moving averages that have one.
    state: the variables of the new state, which are stored before the step is computed from them.
  """

  correct: Correct | None
  units: Mapping[int, jax.Array]
  clipping: norms.Clipping
  norm_factor: Any
  move_bound: Any
  counts: Sequence[jax.Array]
  state: set[Any]

  def program(
    self,
    closed: Any,
    known: facts.Facts,
    args: Sequence[Any],
    penalties: Sequence[Any],
    memory: Any,
  ) -> Results:
    """Evaluates a program whose values have these facts."""
    jaxpr = closed.jaxpr
    values = jaxprs.bound(closed, args)
    parts = dict(zip(jaxpr.invars, penalties, strict=True))
    entering = _entering_momenta(jaxpr, known) if self.correct else {}

    def parts_of(atoms):
      return [parts.get(v) if jaxprs.variables([v]) else None for v in atoms]

    for eqn in jaxpr.eqns:
      for v in jaxprs.variables(eqn.invars):
        if self.correct and v in entering:
          i, memory = entering.pop(v), list(memory)
          values[v], memory[i] = self.correct(values[v], memory[i])
      operands = self._with_bounds(eqn, known, jaxprs.read(values, eqn.invars))
      results, new_parts, memory = self._equation(
        eqn, known, operands, parts_of(eqn.invars), memory
      )
      if self.clipping.norms.intersection(eqn.outvars):
        (fact,) = known.read(eqn.outvars)
        if norms.is_norm(eqn, fact):
          factor = self.norm_factor if fact.degree == 1 else self.norm_factor**2
          results = [(factor * x).astype(x.dtype) for x in results]
      if self.state.intersection(eqn.outvars):
        results = buffers.stored(results)
      values.update(zip(eqn.outvars, results, strict=True))
      parts.update(zip(eqn.outvars, new_parts, strict=True))
    return jaxprs.read(values, jaxpr.outvars), parts_of(jaxpr.outvars), memory

  def _with_bounds(
    self, eqn: Any, known: facts.Facts, args: list[Any]
  ) -> list[Any]:
    """Returns the operands of an equation, with any bounds on the gradient moved."""
    operands = known.read(eqn.invars)
    is_found = self.clipping.bounded.intersection(eqn.outvars)
    if not (is_found and norms.is_bound(eqn, operands)):
      return args
    dtype = eqn.outvars[0].aval.dtype
    return [
      x if fact.degree else self.move_bound(x).astype(dtype)
      for x, fact in zip(args, operands, strict=True)
    ]

  def _equation(
    self,
    eqn: Any,
    known: facts.Facts,
    args: list[Any],
    parts: list[Any],
    memory: Any,
  ) -> Results:
    operands = known.read(eqn.invars)
    has_penalty = [bool(x.decay) for x in known.read(eqn.outvars)]
    may_correct = self.correct and any(
      x.terms & facts.STEP == facts.MOMENTUM for x in operands
    )
    may_divide = self.units and any(x.sources & facts.PARAMS for x in operands)
    may_clip = any(self.clipping) and any(
      found.intersection(x.outvars)
      for x in jaxprs.inner_equations(eqn)
      for found in self.clipping
    )
    is_entered = any(has_penalty) or may_correct or may_divide or may_clip
    name = eqn.primitive.name
    if jaxprs.can_inline(eqn) and is_entered:
      closed = next(jaxprs.inner(eqn))
      inside = facts.analyze(closed.jaxpr, operands)
      return self.program(closed, inside, args, parts, memory)
    if name == 'cond' and is_entered:
      branches = [
        functools.partial(self._branch, closed, operands[1:], has_penalty)
        for closed in jaxprs.inner(eqn)
      ]
      return jax.lax.switch(args[0], branches, args[1:], parts[1:], memory)
    if not any(has_penalty):
      return jaxprs.evaluate(eqn, args), [None] * len(has_penalty), memory

    if (i := facts.penalty_operand(eqn, operands)) is not None:
      step = operands[1 - i]
      unit = self.units.get(step.leaves.bit_length() - 1)
      if unit is not None and step.degree == 1:
        args[i] = (args[i] / unit).astype(jnp.result_type(args[i]))
      parts[i] = args[i]
    elif (i := facts.stored_operand(eqn, operands)) is not None:
      parts[i] = self._earlier_penalties(parts[i], parts[1 - i])
    moving = {i: x for i, x in enumerate(parts) if x is not None}

    def apply(changed):
      return jaxprs.evaluate(eqn, [changed.get(*x) for x in enumerate(args)])

    primals = {i: args[i] for i in moving}
    return *jax.jvp(apply, (primals,), (moving,)), memory

  def _earlier_penalties(self, rate: jax.Array, new: jax.Array) -> jax.Array:
    """Returns (b + b^2 + ... + b^t) d, which an average holds if every step has added this d.

    The errors of this estimate cancel over time, because an average only delays its input.
    """
    steps = jnp.max(jnp.array(self.counts)) if self.counts else jnp.inf
    b = jax.lax.stop_gradient(jnp.where(rate < 1, rate, 0))
    return (b * (1 - b**steps) / (1 - b) * new).astype(rate.dtype)

  def _branch(
    self,
    closed: Any,
    inputs: Sequence[Fact],
    has_penalty: Sequence[bool],
    *args: Any,
  ) -> Results:
    """Evaluates a branch, with a penalty of zero where only another branch has one."""
    known = facts.analyze(closed.jaxpr, inputs)
    results, parts, memory = self.program(closed, known, *args)
    parts = [
      jnp.zeros_like(x) if part is None and is_wanted else part
      for x, part, is_wanted in zip(results, parts, has_penalty, strict=True)
    ]
    return results, parts, memory


def _entering_momenta(jaxpr: Any, known: facts.Facts) -> dict[Any, int]:
  """Returns the gradients that are added to a momentum, and the index of their leaves.

  Of a gradient and its constant multiples the earliest counts, so that Adam's second moment
  and Nesterov's term see the same one.
  """
  made_by = {v: eqn for eqn in jaxpr.eqns for v in eqn.outvars}

  def earliest(v):
    eqn = made_by.get(v)
    if eqn is None or eqn.primitive.name not in _LINEAR_STEPS:
      return v
    operands = zip(eqn.invars, known.read(eqn.invars), strict=True)
    moving = [x for x, fact in operands if fact.degree is not None]
    is_linear = len(moving) == 1 and eqn.params.get('y', 1) == 1
    return earliest(moving[0]) if is_linear else v

  found = {}
  for eqn in jaxpr.eqns:
    if eqn.primitive.name not in ('add', 'sub'):
      continue
    kinds = [x.terms & facts.STEP for x in known.read(eqn.invars)]
    if sorted(kinds) == [facts.GRADIENT, facts.MOMENTUM]:
      v = earliest(eqn.invars[kinds.index(facts.GRADIENT)])
      bits = known.known[v].leaves
      if bits.bit_count() == 1:
        found.setdefault(bits.bit_length() - 1, v)
  return {v: i for i, v in found.items()}

"""What the analysis of a step knows of each program, and tells the interpreter of each equation."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from typing import Any

import jax

from jax_dsgd.runtime._global_jit.facts import (
  PARAMS,
  Cause,
  Fact,
  Reason,
  line_of,
)

_VOUCHED = 'dsgd_vouched'


def vouched() -> Any:
  """Vouches that some code in a wrapped step treats each example alone.

  Use it as a context or a decorator, where `wrap_step` cannot prove that, as around sorted experts,
  and check the step with `verify`. All other code is still checked, and its counts and statistics
  still cover the global batch. Outside of a wrapped step, it is only a named scope.

  >>> import jax.numpy as jnp
  >>> @vouched()
  ... def in_order(x):
  ...   order = jnp.argsort(x)
  ...   return jnp.square(x[order])[jnp.argsort(order)]
  >>> in_order(jnp.array([3, 1, 2])).tolist()
  [9, 1, 4]
  """
  return jax.named_scope(_VOUCHED)


@dataclasses.dataclass(frozen=True)
class Context:
  """What holds for a whole program of the step.

  Attributes:
    count: the number of workers.
    has_own_models: whether their models differ.
    found: collects the causes that hold for the step, wherever their values go.
    axes: the workers' axes, if the step uses them.
    synchronizes: whether statistics cover the global batch.
    line: the user's line that calls the program.
    place: all of the user's calls around it; see `facts.place_of`.
    own_sizes: collects the places at which coupled code meets a size; see `ranks`.
    estimates: collects the equations whose results are estimated; see `norms`.
    parts: collects the numbers of parts into which the step cuts its batch; see `parts`.
    is_dealt: whether each worker has a share of every such part.
    is_vouched: whether the user vouches for the program.
    is_backward: whether it belongs to a backward pass.
    iterations: those of the innermost `scan` around it; 0 without one.
    is_alone: whether workers cannot communicate in it, as in a branch that only some take.
    unknown: the name of a call around it that the interpreter cannot enter.
  """

  count: int
  has_own_models: bool
  found: set[Cause]
  axes: tuple[str, ...] = ()
  synchronizes: bool = True
  line: str = ''
  place: tuple[Any, ...] = ()
  own_sizes: set[tuple[Any, ...]] = dataclasses.field(default_factory=set)
  estimates: set[Any] = dataclasses.field(default_factory=set)
  parts: set[int] = dataclasses.field(default_factory=set)
  is_dealt: bool = False
  is_vouched: bool = False
  is_backward: bool = False
  iterations: int = 0
  is_alone: bool = False
  unknown: str = ''

  def cause(self, reason: Reason, eqn: Any) -> Cause:
    """Returns a reason with the line of an equation, or else with that of the program."""
    # A gradient or a statistic that stays local is known to differ, unless it is local by design.
    is_shared = reason == Reason.STATISTIC and self.synchronizes
    is_known = reason == Reason.GRADIENT or (is_shared and not self.is_alone)
    line = (eqn and line_of(eqn)) or self.line
    return Cause(reason, line, self.vouches_for(eqn) and not is_known)

  def coupled(
    self, eqn: Any, fact: Fact, reason: Reason = Reason.COUPLED
  ) -> Fact:
    """Returns a fact with a cause. The first of its kind names the line."""
    is_hidden = fact.error.is_vouched and not self.vouches_for(eqn)
    if fact.error.reason <= Reason.SIZE and not is_hidden:
      return fact
    return fact.wrong(self.cause(reason, eqn))

  def out_of_order(
    self, eqn: Any, fact: Fact, reason: Reason = Reason.COUPLED
  ) -> Fact:
    """Returns a fact with a cause that also holds for the gradient, whose pass may not show it."""
    fact = self.coupled(eqn, fact, reason)
    if fact.bits & PARAMS:
      self.found.add(fact.error)
    return fact

  def vouches_for(self, eqn: Any) -> bool:
    """Whether the user vouches for an equation, or with None for the program."""
    scopes = str(eqn.source_info.name_stack) if eqn else ''
    return self.is_vouched or _VOUCHED in scopes

  def runs_backward(self, eqn: Any) -> bool:
    """Whether an equation belongs to a backward pass, and does not recompute an activation."""
    _, again, rest = str(eqn.source_info.name_stack).rpartition(
      'rematted_computation'
    )
    return 'transpose(' in rest or (self.is_backward and not again)


@dataclasses.dataclass
class Rule:
  """How the workers change an equation.

  Attributes:
    shares: the operands whose global value they use, divided by W to these powers.
    averaged: the operands that they average, which are cotangents of statistics.
    scaled: the operands that they multiply by W to these powers.
    gradients: for a root that is the norm of gradients, these.
    reductions: how they make the global values of these results.
    agreed: how they make those of scalars that `guards` has found, from their own values.
    size: the global value of a result that `constants` has computed.
    starts: for a reduced result that is a running total, the operand at which it starts.
    draw: the axis along which they cut the global draw; `axes.IRREGULAR` if they fold
      their indices into the key.
    summed: for the step's own `psum` over the workers, the degree of its result.
    repeats: the axis along which the operand of that `psum` only repeats itself.
    is_call: whether the interpreter enters it.
    is_alone: see `Context`.
    cancels: whether it is a root that its derivative divides by, and multiplies by again.
    programs: the `Examples` of each program inside.
    results: the facts of their results, before any reduction.
  """

  shares: dict[int, int] = dataclasses.field(default_factory=dict)
  averaged: set[int] = dataclasses.field(default_factory=set)
  scaled: dict[int, int] = dataclasses.field(default_factory=dict)
  gradients: Sequence[Any] = ()
  reductions: dict[int, str] = dataclasses.field(default_factory=dict)
  agreed: dict[int, str] = dataclasses.field(default_factory=dict)
  size: Any = None
  starts: dict[int, int] = dataclasses.field(default_factory=dict)
  draw: int | None = None
  summed: int | None = None
  repeats: int | None = None
  is_call: bool = False
  is_alone: bool = False
  cancels: bool = False
  programs: dict[Any, Any] = dataclasses.field(default_factory=dict)
  results: Sequence[Fact] = ()

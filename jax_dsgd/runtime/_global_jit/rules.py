"""What the analysis of a step knows of each program, and tells the interpreter of each equation."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from typing import Any

from jax_dsgd.runtime._global_jit.facts import Cause, Fact, Reason, line_of


@dataclasses.dataclass(frozen=True)
class Context:
  """What holds for a whole program of the step.

  Attributes:
    count: the number of workers.
    has_own_models: whether their models differ.
    found: collects the causes that hold for the step, wherever their values go.
    axes: the workers' axes, if the step uses them.
    line: the user's line that calls the program.
    place: all of the user's calls around it; see `facts.place_of`.
    own_sizes: collects the places at which coupled code meets a size; see `ranks`.
    is_backward: whether it belongs to a backward pass.
    is_in_loop: whether it belongs to the body of a `scan`.
    is_alone: whether workers cannot communicate in it, as in a branch that only some take.
    unknown: the name of a call around it that the interpreter cannot enter.
  """

  count: int
  has_own_models: bool
  found: set[Cause]
  axes: tuple[str, ...] = ()
  line: str = ''
  place: tuple[Any, ...] = ()
  own_sizes: set[tuple[Any, ...]] = dataclasses.field(default_factory=set)
  is_backward: bool = False
  is_in_loop: bool = False
  is_alone: bool = False
  unknown: str = ''

  def cause(self, reason: Reason, eqn: Any) -> Cause:
    """Returns a reason with the line of an equation, or else with that of the program."""
    return Cause(reason, (eqn and line_of(eqn)) or self.line)

  def runs_backward(self, eqn: Any) -> bool:
    """Whether an equation of the program belongs to a backward pass."""
    return self.is_backward or 'transpose(' in str(eqn.source_info.name_stack)


@dataclasses.dataclass
class Rule:
  """How the workers change an equation.

  Attributes:
    shares: the operands whose global value they use, divided by W to these powers.
    reductions: how they make the global values of these results.
    agreed: how they make those of scalars that `guards` has found, from their own values.
    size: the global value of a result that `constants` has computed.
    starts: for a reduced result that is a running total, the operand at which it starts.
    draw: the axis along which they cut the global draw; `axes.IRREGULAR` if they fold
      their indices into the key.
    summed: for the step's own `psum` over the workers, the degree of its result.
    repeats: the axis along which the operand of that `psum` only repeats itself.
    is_alone: see `Context`.
    cancels: whether it is a root that its derivative divides by, and multiplies by again.
    programs: the `Examples` of each program inside.
    results: the facts of their results, before any reduction.
  """

  shares: dict[int, int] = dataclasses.field(default_factory=dict)
  reductions: dict[int, str] = dataclasses.field(default_factory=dict)
  agreed: dict[int, str] = dataclasses.field(default_factory=dict)
  size: Any = None
  starts: dict[int, int] = dataclasses.field(default_factory=dict)
  draw: int | None = None
  summed: int | None = None
  repeats: int | None = None
  is_alone: bool = False
  cancels: bool = False
  programs: dict[Any, Any] = dataclasses.field(default_factory=dict)
  results: Sequence[Fact] = ()

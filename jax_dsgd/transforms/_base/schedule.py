"""After which local steps the leaves are synchronized."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jax_dsgd import checks, leaves
from jax_dsgd.leaves import PyTree

Period = int | Callable[[jax.Array], jax.Array]
Phases = Callable[[str, jax.ShapeDtypeStruct], Sequence[int]]


class Fragment(NamedTuple):
  """Leaves that are synchronized together.

  Attributes:
    phases: the steps of the round (from 0) after which they are synchronized;
      () for its last step.
    paths: the paths of the leaves; None for all leaves.
  """

  phases: tuple[int, ...]
  paths: frozenset[Any] | None

  def select(self, tree: PyTree) -> PyTree:
    """Returns the tree with None in place of leaves of other fragments."""
    paths = self.paths
    if paths is None:
      return tree
    return jax.tree_util.tree_map_with_path(
      lambda path, x: x if path in paths else None, tree
    )


class Due(NamedTuple):
  """What happens to a fragment after a step; without delay both happen together.

  Both are `bool` where Python knows the step, see `runtime.one_round`.
  """

  starts: jax.Array | bool  # whether a synchronization starts
  arrives: jax.Array | bool  # whether the result of a synchronization arrives


class Schedule:
  """After which steps of a round the leaves are synchronized, and when the result arrives.

  Attributes:
    delay: steps from a synchronization to the arrival of its result.
    phases: from a leaf's path and shape to its phases; None to synchronize at
      the end of a round.
  """

  def __init__(self, period: Period, delay: int, phases: Phases | None):
    if not callable(period):
      period = checks.integer('local_steps: period', period)
      delay = checks.integer(
        'local_steps: delay', delay, at_least=0, at_most=period
      )
    elif delay or phases:
      raise ValueError(
        'local_steps: period must be an integer where delay or phases are given, got a schedule'
      )
    self.delay = delay
    self.phases = phases
    self._period = period
    # Read only with a delay or phases
    self._steps = 0 if callable(period) else period

  def step_of(
    self, round_step: tuple[int, int, int] | None, step: jax.Array
  ) -> jax.Array | int:
    """Returns the step of the round: that of the state, or of `one_round` with its arguments."""
    if round_step is None:
      return step
    if callable(self._period):
      raise ValueError(
        'local_steps: period must be an integer inside one_round, got a schedule'
      )
    known_step, *arguments = round_step
    if arguments != [self._period, self.delay]:
      raise ValueError(
        'one_round: [period, delay] must be those of local_steps, '
        f'{[self._period, self.delay]}, got {arguments}'
      )
    return known_step

  def round_ends(
    self, step: jax.Array | int, round_: jax.Array
  ) -> jax.Array | bool:
    """Returns whether this step is the last of its round."""
    period = self._period
    steps = jnp.maximum(period(round_), 1) if callable(period) else period
    return step + 1 >= steps

  def due(
    self, fragment: Fragment, step: jax.Array | int, round_: jax.Array
  ) -> Due:
    """Returns what happens to the fragment after this step."""
    if fragment.phases:
      starts = _is_among(step, fragment.phases)
    else:
      starts = self.round_ends(step, round_)
    arrives = self._arrives(fragment, step, round_) if self.delay else starts
    return Due(starts=starts, arrives=arrives)

  def fragments(self, params: PyTree) -> list[Fragment]:
    """Groups leaves of equal phases, sorted by these.

    Raises:
      ValueError: a leaf without phases, with one outside the round, or with two
        that are closer to each other than the delay.
    """
    if self.phases is None:
      return [Fragment(phases=(), paths=None)]
    paths_by_phases: dict[tuple[int, ...], list[Any]] = {}
    for path, leaf in jax.tree_util.tree_leaves_with_path(params):
      name = leaves.leaf_name(path)
      phases = self._checked(name, self.phases(name, leaves.shape_of(leaf)))
      paths_by_phases.setdefault(phases, []).append(path)
    return [
      Fragment(phases=phases, paths=frozenset(paths_by_phases[phases]))
      for phases in sorted(paths_by_phases)
    ]

  def _arrives(
    self, fragment: Fragment, step: jax.Array | int, round_: jax.Array
  ) -> jax.Array | bool:
    """Returns whether a synchronization started `delay` steps ago."""
    # That step, counted from the start of this round; negative in the round
    # before.
    started = step - self.delay
    phases = fragment.phases or (self._steps - 1,)
    is_due = _is_among(started % self._steps, phases)
    if isinstance(step, int):
      return is_due  # `one_round` begins after what would arrive too early

    # Nothing arrives before the first synchronization. With a delay of a whole
    # period, however, the first round ends with a pull to the initial
    # parameters, as in Overlap-Local-SGD.
    is_in_run = round_ * self._steps + started >= 0
    return is_due & (is_in_run | (self.delay == self._steps))

  def _checked(self, name: str, phases: Sequence[int]) -> tuple[int, ...]:
    """Returns the phases of a leaf in ascending order."""
    ascending = sorted(set(phases))
    if not ascending:
      raise ValueError(
        f'local_steps: leaf {name!r} must have at least one phase, got none'
      )
    for phase in ascending:
      where = f'local_steps: every phase of leaf {name!r}'
      checks.integer(where, phase, at_least=0, at_most=self._steps - 1)

    # The last gap ends with the first phase of the next round.
    gaps = np.diff([*ascending, ascending[0] + self._steps])
    if gaps.min() < self.delay:
      raise ValueError(
        f'local_steps: phases of leaf {name!r} must be at least delay={self.delay} steps apart, so '
        f'that one result arrives before the next synchronization, got {ascending}'
      )
    return tuple(ascending)


def _is_among(step: jax.Array | int, steps: Sequence[int]) -> jax.Array | bool:
  if isinstance(step, int):
    return step in steps
  return (step == jnp.asarray(steps, jnp.int32)).any()

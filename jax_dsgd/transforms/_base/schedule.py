"""After which local steps the leaves are synchronized."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jax_dsgd._internal import checks, fragments, leaves
from jax_dsgd._internal.fragments import RoundStep, Stacked
from jax_dsgd._internal.leaves import PyTree

Period = int | Callable[[jax.Array], jax.Array]
Phases = Callable[[str, jax.ShapeDtypeStruct], Sequence[int]]


class Fragment(NamedTuple):
  """Leaves, and layers of stacked leaves, that are synchronized together.

  Attributes:
    phases: the steps of the round (from 0) after which they are synchronized;
      () for its last step.
    layers: the names of the leaves, each with its layers in this fragment if it
      is stacked.
    axes: the layer axis of each stacked leaf.
  """

  phases: tuple[int, ...]
  layers: Mapping[str, Sequence[int]]
  axes: Mapping[str, int]

  def select(self, tree: PyTree) -> PyTree:
    """Returns the tree with None in place of leaves of other fragments."""
    return jax.tree.map_with_path(
      lambda path, x: x if leaves.leaf_name(path) in self.layers else None, tree
    )

  def take(self, tree: PyTree) -> PyTree:
    """Returns the selected leaves without the layers of other fragments."""

    # Static slices keep the sharding of the other axes.
    def take(path, x):
      name = leaves.leaf_name(path)
      if name not in self.axes:
        return x
      axis = self.axes[name]
      layers = [jax.lax.index_in_dim(x, i, axis) for i in self.layers[name]]
      return jnp.concatenate(layers, axis)

    return jax.tree.map_with_path(take, self.select(tree))

  def put(self, values: PyTree, tree: PyTree) -> PyTree:
    """Returns the selected leaves with new values for what `take` returns."""

    def put(path, new, x):
      name = leaves.leaf_name(path)
      if name not in self.axes:
        return new
      axis = self.axes[name]
      for k, i in enumerate(self.layers[name]):
        layer = jax.lax.index_in_dim(new, k, axis)
        x = jax.lax.dynamic_update_slice_in_dim(x, layer, i, axis)
      return x

    return jax.tree.map_with_path(put, values, self.select(tree))

  def mask(self, name: str, shape: Sequence[int]) -> np.ndarray | bool:
    """Returns which entries of a selected leaf belong to it, for broadcasting."""
    if name not in self.axes:
      return True
    layer = np.indices(shape, sparse=True)[self.axes[name]]
    return np.isin(layer, self.layers[name])


class Due(NamedTuple):
  """What happens to a fragment after a step; without delay both happen together.

  They are `bool` where Python knows them, see `runtime.one_round`.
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

  def __init__(
    self,
    period: Period,
    delay: int,
    phases: Phases | None,
    stacked: Stacked = (),
  ):
    if stacked and phases is None:
      raise ValueError(
        'local_steps: phases must be given with stacked, got None'
      )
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
    self._stacked = stacked
    # Read only with a delay or phases
    self._steps = 0 if callable(period) else period

  def step_of(
    self, round_step: RoundStep | None, step: jax.Array, params: PyTree
  ) -> jax.Array | int:
    """Returns the step of the round: that of the state, or that of `one_round`.

    It also tells `one_round` the schedule for these parameters.
    """
    if round_step is None:
      return step
    if callable(self._period):
      raise ValueError(
        'local_steps: period must be an integer inside one_round, got a schedule'
      )
    phases = frozenset(
      phase
      for fragment in self.fragments(leaves.communicated(params))
      for phase in fragment.phases or (self._steps - 1,)
    )
    round_step.timings.add(
      fragments.Timing(period=self._steps, delay=self.delay, phases=phases)
    )
    return round_step.step

  def nan_if_misaligned(
    self,
    updates: PyTree,
    round_step: RoundStep | None,
    step: jax.Array,
    round_: jax.Array,
  ) -> PyTree:
    """Returns NaN if `one_round` ends a round and the state's counter disagrees.

    Outer steps would be lost or applied twice, and compiled code cannot raise.
    """
    if round_step is None or round_step.step != self._steps - 1:
      return updates
    lag = (round_step.step - step) % self._steps
    is_aligned = (lag == 0) | ((round_ == 0) & (lag == round_step.first))
    floats = jax.tree.map(
      lambda u: jnp.where(is_aligned, u, jnp.nan), leaves.communicated(updates)
    )
    return leaves.merge(floats, updates)

  def round_ends(
    self, step: jax.Array | int, round_: jax.Array | int
  ) -> jax.Array | bool:
    """Returns whether this step is the last of its round."""
    period = self._period
    if callable(period):
      period = jnp.maximum(period(jnp.asarray(round_)), 1)
    return step + 1 >= period

  def due(
    self, fragment: Fragment, step: jax.Array | int, round_: jax.Array | int
  ) -> Due:
    """Returns what happens to the fragment after this step."""
    if fragment.phases:
      starts = _is_among(step, fragment.phases)
    else:
      starts = self.round_ends(step, round_)
    arrives = self._arrives(fragment, step, round_) if self.delay else starts
    return Due(starts=starts, arrives=arrives)

  def fragments(self, params: PyTree) -> list[Fragment]:
    """Groups leaves and layers of equal phases, sorted by these.

    Raises:
      ValueError: a leaf without phases, with one outside the round, or with two
        that are closer to each other than the delay.
    """
    axes = fragments.layer_axes('local_steps', params, self._stacked)
    parts = fragments.parts(params, axes)
    if self.phases is None:
      return [Fragment(phases=(), layers={x.leaf: () for x in parts}, axes={})]
    groups: dict[tuple[int, ...], dict[str, list[int]]] = {}
    for part in parts:
      phases = self._checked(part.name, self.phases(part.name, part.shape))
      layers = groups.setdefault(phases, {}).setdefault(part.leaf, [])
      if part.layer is not None:
        layers.append(part.layer)
    return [
      Fragment(
        phases=tuple(phase % self._steps for phase in phases),
        layers=groups[phases],
        axes=axes,
      )
      for phases in sorted(groups)
    ]

  def _arrives(
    self, fragment: Fragment, step: jax.Array | int, round_: jax.Array | int
  ) -> jax.Array | bool:
    """Returns whether a synchronization started `delay` steps ago."""
    # That step, counted from the start of this round; negative in the round
    # before.
    started = step - self.delay
    phases = fragment.phases or (self._steps - 1,)
    is_due = _is_among(started % self._steps, phases)
    if isinstance(started, int) and (
      started >= 0 or not is_due or self.delay == self._steps
    ):
      return is_due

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
      checks.integer(where, phase, at_least=-1, at_most=self._steps - 1)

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

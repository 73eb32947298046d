"""How workers are synchronized: the outer step of `local_steps`."""

from __future__ import annotations

import dataclasses
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from jax_dsgd import leaves
from jax_dsgd.leaves import PyTree
from jax_dsgd.transforms._base.schedule import Due, Schedule
from jax_dsgd.transforms._base.updates import run_if


class SharedState(NamedTuple):
  """What one synchronization leaves to the next; the fields are those of `LocalStepsState`."""

  anchor: PyTree
  pending: PyTree
  outer: Any


@dataclasses.dataclass(frozen=True)
class Synchronization:
  """Applies the outer transform to the pseudo-gradient, and pulls the workers to the result.

      delta = anchor - y;   v = outer.update(delta, anchor)
      anchor' = anchor + v;   params' = y + pull (anchor' - y)

  Here y = params + u, the parameters after the local step. With `before_step`,
  y = params, and u is added to params' at the end.

  Attributes:
    outer: the outer transform.
    schedule: when leaves are synchronized, and when the results arrive.
    pull: how far workers move to the anchor, in (0, 1].
    before_step: whether workers are synchronized before u is applied.
  """

  outer: optax.GradientTransformationExtraArgs
  schedule: Schedule
  pull: float
  before_step: bool

  def init(self, params: PyTree) -> SharedState:
    """Returns the state before the first round: the anchor is where the workers start."""
    # Copy the parameters, because the caller may donate their buffers.
    anchor = jax.tree.map(jnp.copy, leaves.communicated(params))
    outer_states = tuple(
      self.outer.init(fragment.select(anchor))
      for fragment in self.schedule.fragments(anchor)
    )
    return SharedState(
      anchor=anchor,
      pending=jax.tree.map(jnp.zeros_like, anchor)
      if self.schedule.delay
      else (),
      outer=outer_states if self.schedule.phases else outer_states[0],
    )

  def update(
    self,
    updates: PyTree,
    state: SharedState,
    params: PyTree,
    *,
    step: jax.Array | int,
    round_: jax.Array,
    extra: dict[str, Any],
  ) -> tuple[PyTree, SharedState]:
    """Synchronizes the leaves that are due after this step.

    Args:
      updates: u, the updates of the local step.
      state: the state after the synchronizations before.
      params: the parameters before the local step.
      step: the step of the round, from 0.
      round_: the round, from 0.
      extra: the extra arguments of the outer transform.

    Returns:
      The updates from params to params', and the new state.
    """
    x = leaves.communicated(params)
    leaves.require_same_leaves(x, state.anchor, 'anchor')
    if not jax.tree.leaves(x):
      return updates, state

    # Updates must be as precise as the parameters: if the distance to the
    # anchor were rounded, the workers would end at different points.
    u = jax.tree.map(
      lambda u, x: u.astype(jnp.promote_types(u.dtype, x.dtype)),
      leaves.communicated(updates, params),
      x,
    )

    synchronize = (
      self._synchronize_late if self.schedule.delay else self._synchronize
    )
    anchor = state.anchor
    pending = state.pending
    outer_states = []
    fragments = self.schedule.fragments(x)
    old_outer_states = state.outer if self.schedule.phases else (state.outer,)
    for fragment, outer_state in zip(fragments, old_outer_states, strict=True):
      fragment_state = SharedState(
        anchor=fragment.select(anchor),
        pending=fragment.select(pending),
        outer=outer_state,
      )
      new_u, new_state = synchronize(
        fragment.select(u),
        fragment_state,
        fragment.select(x),
        self.schedule.due(fragment, step, round_),
        extra,
      )

      # Replace the leaves of this fragment, and keep the others.
      u = leaves.merge(new_u, u)
      anchor = leaves.merge(new_state.anchor, anchor)
      pending = leaves.merge(new_state.pending, pending)
      outer_states.append(new_state.outer)
    outer = tuple(outer_states) if self.schedule.phases else outer_states[0]
    return leaves.merge(u, updates), SharedState(
      anchor=anchor, pending=pending, outer=outer
    )

  def _synchronize(
    self,
    updates: PyTree,
    state: SharedState,
    params: PyTree,
    due: Due,
    extra: dict[str, Any],
  ) -> tuple[PyTree, SharedState]:
    """Without delay: applies the outer transform, and moves to the new anchor."""
    y = self._position(params, updates)

    def step(carry):
      anchor, outer_state = carry
      v, outer_state = self._outer_update(y, anchor, outer_state, extra)
      return _add(anchor, v), outer_state

    anchor, outer_state = run_if(due.starts, step, (state.anchor, state.outer))
    updates = self._pull_to_anchor(due.starts, updates, params, anchor)
    return updates, SharedState(anchor=anchor, pending=(), outer=outer_state)

  def _synchronize_late(
    self,
    updates: PyTree,
    state: SharedState,
    params: PyTree,
    due: Due,
    extra: dict[str, Any],
  ) -> tuple[PyTree, SharedState]:
    """With a delay: moves to the anchor if a result arrives, and then starts the next."""
    anchor = run_if(
      due.arrives, lambda anchor: _add(anchor, state.pending), state.anchor
    )
    updates = self._pull_to_anchor(due.arrives, updates, params, anchor)
    y = self._position(params, updates)

    def step(carry):
      _, outer_state = carry
      return self._outer_update(y, anchor, outer_state, extra)

    pending, outer_state = run_if(
      due.starts, step, (state.pending, state.outer)
    )
    return updates, SharedState(
      anchor=anchor, pending=pending, outer=outer_state
    )

  def _position(self, params: PyTree, updates: PyTree) -> PyTree:
    """Returns y, from which the pseudo-gradient is computed."""
    # The loops of `run_if` read this sum and not the parameters, whose buffers
    # may be donated.
    return params if self.before_step else _add(params, updates)

  def _outer_update(
    self, y: PyTree, anchor: PyTree, outer_state: Any, extra: dict[str, Any]
  ) -> tuple[PyTree, Any]:
    """Returns v, in the dtypes of the anchor, and the new state of the outer transform."""
    delta = jax.tree.map(lambda a, y: (a - y).astype(a.dtype), anchor, y)
    v, outer_state = self.outer.update(delta, outer_state, anchor, **extra)
    return jax.tree.map(lambda v, a: v.astype(a.dtype), v, anchor), outer_state

  def _pull_to_anchor(
    self,
    arrives: jax.Array | bool,
    updates: PyTree,
    params: PyTree,
    anchor: PyTree,
  ) -> PyTree:
    """Returns the updates from params to params' if a new anchor arrives, else u."""
    if arrives is False:
      return updates

    def pull(u, x, a):
      if self.pull == 1:
        change = a - x
      else:
        y = x if self.before_step else x + u
        change = (y + self.pull * (a - y)) - x
      if self.before_step:
        change = change + u
      return jnp.where(arrives, change.astype(u.dtype), u)

    return jax.tree.map(pull, updates, params, anchor)


def _add(params: PyTree, updates: PyTree) -> PyTree:
  return jax.tree.map(jnp.add, params, updates)

"""How workers are synchronized: the outer step of `local_steps`."""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from jax_dsgd import collectives
from jax_dsgd._internal import buffers, devices, leaves
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd._internal.optimizers.branches import run_if
from jax_dsgd.transforms._base.schedule import Due, Fragment, Schedule
from jax_dsgd.transforms._local import offload

Events = Sequence[tuple[Fragment, Due]]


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
    in_place: whether a GPU should save a copy of the model, at the price of writing the anchor in
      every step. It needs a `pull` of 1, neither delay nor phases, and a v that all workers share.
  """

  outer: optax.GradientTransformationExtraArgs
  schedule: Schedule
  pull: float
  before_step: bool
  in_place: bool = False

  def init(self, params: PyTree) -> SharedState:
    """Returns the state before the first round: the anchor is where the workers start."""
    anchor = leaves.at_least_float32(leaves.communicated(params))
    copy = leaves.model_copy(anchor)
    if not leaves.is_placeholder(params):
      anchor = copy  # The outer optimizer may keep what it gets.
    outer_states = tuple(
      self.outer.init(fragment.take(anchor))
      for fragment in self.schedule.fragments(anchor)
    )
    if self.schedule.phases and leaves.is_placeholder(params):
      outer_states = leaves.opaque()
    return SharedState(
      anchor=copy,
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
    round_: jax.Array | int,
    counter: jax.Array,
    extra: dict[str, Any],
  ) -> tuple[PyTree, SharedState]:
    """Synchronizes the leaves that are due after this step.

    Args:
      updates: u, the updates of the local step.
      state: the state after the synchronizations before.
      params: the parameters before the local step.
      step: the step of the round, from 0.
      round_: the round, from 0; with a fixed period, all after the first are alike.
      counter: any number >= 0 that the compiler does not know.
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

    events = [
      (fragment, self.schedule.due(fragment, step, round_))
      for fragment in self.schedule.fragments(x)
    ]
    if offload.is_offloaded(state):
      for is_due, alone in self._one_by_one(events):
        run = functools.partial(self._synchronize, alone, x, extra)
        u, state = offload.run_on_device(
          is_due & (counter >= 0), run, (u, state)
        )
    elif self.in_place and buffers.applies(x):
      u, state = self._in_place(events[0][1].starts, x, extra, u, state)
    elif _has_costly_conditions(events):
      is_due = jnp.array([flag for _, due in events for flag in due]).any()
      run = functools.partial(self._synchronize, events, x, extra)
      u, state = run_if(is_due, lambda carry: run(*carry), (u, state))
    else:
      u, state = self._synchronize(events, x, extra, u, state)
    return leaves.merge(u, updates), state

  def _in_place(
    self,
    is_due: Any,
    x: PyTree,
    extra: dict[str, Any],
    u: PyTree,
    state: SharedState,
  ) -> tuple[PyTree, SharedState]:
    """Like `_synchronize`, but one buffer holds u, or else y - anchor and then v."""
    anchor = state.anchor
    start = optax.tree.cast_like(anchor, x)

    def step(carry):
      delta = jax.tree.map(jnp.negative, carry[0])
      return self._outer_update(delta, start, anchor, carry[1], extra)

    def sent(x, u, start, a):
      moved = (x + u - start).astype(start.dtype)
      return jnp.where(is_due, moved, u).astype(a.dtype)

    def pull(u, x, v, a):
      return jnp.where(is_due, a.astype(x.dtype) - x, v).astype(u.dtype)

    moved = jax.tree.map(sent, x, u, start, anchor)
    v, outer = run_if(is_due, step, (moved, state.outer))
    new = _add(anchor, collectives.assume_equal(v))
    anchor = leaves.select(is_due, new, anchor)
    u = jax.tree.map(pull, u, x, v, anchor)
    return u, state._replace(anchor=anchor, outer=outer)

  def _one_by_one(
    self, events: Events
  ) -> Iterator[tuple[jax.Array | bool, Events]]:
    """Yields the condition of each possible event, and events in which only it is due."""
    nothing = Due(starts=False, arrives=False)
    arrival = Due(starts=False, arrives=True)
    start = Due(starts=True, arrives=not self.schedule.delay)
    for kind in (arrival, start) if self.schedule.delay else (start,):
      for fragment, due in events:
        is_due = due.starts if kind.starts else due.arrives
        if is_due is not False:
          yield (
            is_due,
            [(f, kind if f is fragment else nothing) for f, _ in events],
          )

  def _synchronize(
    self,
    events: Events,
    x: PyTree,
    extra: dict[str, Any],
    u: PyTree,
    state: SharedState,
  ) -> tuple[PyTree, SharedState]:
    """Like `update`, for the communicated parameters x and a state on the device."""
    # With a delay, a result arrives before the next synchronization starts.
    if self.schedule.delay:
      for fragment, due in events:
        state = _receive(fragment, due, state)
      u = self._pull_to_anchor(events, u, x, state.anchor)

    # Outer steps, each with the state of its fragment.
    y = self._position(x, u)
    outers = list(state.outer) if self.schedule.phases else [state.outer]
    for i, (fragment, due) in enumerate(events):
      state = self._send(
        fragment, due, state._replace(outer=outers[i]), y, x, extra
      )
      outers[i] = state.outer
    if self.schedule.phases:
      state = state._replace(outer=tuple(outers))

    if not self.schedule.delay:
      u = self._pull_to_anchor(events, u, x, state.anchor)
    return u, state

  def _send(
    self,
    fragment: Fragment,
    due: Due,
    state: SharedState,
    y: Callable[[], PyTree],
    params: PyTree,
    extra: dict[str, Any],
  ) -> SharedState:
    """Computes v if it is due, and adds it to the anchor; with a delay it is pending."""
    is_late = self.schedule.delay > 0

    # Layers are cut in here, so that the other steps copy nothing.
    def step(carry):
      target, outer_state = carry
      anchor = fragment.take(state.anchor if is_late else target)
      # Workers started from the rounded anchor, and send in their own dtype.
      start = optax.tree.cast_like(anchor, fragment.select(params))
      delta = optax.tree.sub(start, fragment.take(y()))
      v, outer_state = self._outer_update(
        delta, start, anchor, outer_state, extra
      )
      return fragment.put(
        v if is_late else _add(anchor, v), target
      ), outer_state

    old = state.pending if is_late else state.anchor
    new, outer = run_if(due.starts, step, (fragment.select(old), state.outer))
    if is_late:
      return state._replace(pending=leaves.merge(new, old), outer=outer)
    return state._replace(anchor=leaves.merge(new, old), outer=outer)

  def _position(self, params: PyTree, updates: PyTree) -> Callable[[], PyTree]:
    """Returns a function that gives y, from which the pseudo-gradient is computed."""
    if collectives.cut_axis.value is not None and not self.before_step:
      # Across sites, the sum would take the memory of a model in every step.
      return functools.partial(_add, params, updates)
    # The loops of `run_if` read this sum and not the parameters, whose buffers
    # may be donated.
    y = params if self.before_step else _add(params, updates)
    return lambda: y

  def _outer_update(
    self,
    delta: PyTree,
    start: PyTree,
    anchor: PyTree,
    outer_state: Any,
    extra: dict[str, Any],
  ) -> tuple[PyTree, Any]:
    """Returns v, in the dtypes of the anchor, and the new state of the outer transform."""
    delta = optax.tree.cast_like(delta, start)
    v, new_state = self.outer.update(delta, outer_state, start, **extra)
    new_state = jax.tree.map(_keep_dtype, new_state, outer_state)
    return jax.tree.map(lambda v, a: v.astype(a.dtype), v, anchor), new_state

  def _pull_to_anchor(
    self,
    events: Events,
    updates: PyTree,
    params: PyTree,
    anchor: PyTree,
  ) -> PyTree:
    """Returns the updates from params to params' where a new anchor arrives, else u."""

    def pull(path, u, x, a):
      name = leaves.leaf_name(path)
      arrives = False
      for fragment, due in events:
        if due.arrives is not False and name in fragment.layers:
          arrives = arrives | (due.arrives & fragment.mask(name, x.shape))
      if arrives is False:
        return u
      a = a.astype(x.dtype)
      if self.pull == 1:
        change = a - x
      else:
        y = x if self.before_step else x + u
        change = (y + self.pull * (a - y)) - x
      if self.before_step:
        change = change + u
      return jnp.where(arrives, change.astype(u.dtype), u)

    return jax.tree.map_with_path(pull, updates, params, anchor)


def _has_costly_conditions(events: Events) -> bool:
  """Whether a host would wait for its GPU several times, to read what is due."""
  traced = {id(x) for _, due in events for x in due if not isinstance(x, bool)}
  return (
    len(traced) > 1
    and devices.platform() == 'gpu'
    and collectives.cut_axis.value is None  # It decides in Python.
  )


def _receive(fragment: Fragment, due: Due, state: SharedState) -> SharedState:
  """Adds a fragment's pending v to the anchor, if it arrives."""

  def add(anchor):
    moved = _add(fragment.take(anchor), fragment.take(state.pending))
    return fragment.put(moved, anchor)

  anchor = run_if(due.arrives, add, fragment.select(state.anchor))
  return state._replace(anchor=leaves.merge(anchor, state.anchor))


def _keep_dtype(new: Any, old: Any) -> Any:
  """Keeps a state in float32 where it takes a copy of 16-bit values."""
  is_narrow = leaves.is_communicated(new) and new.dtype.itemsize < 4
  return new.astype(jnp.result_type(old)) if is_narrow else new


def _add(params: PyTree, updates: PyTree) -> PyTree:
  return jax.tree.map(jnp.add, params, updates)

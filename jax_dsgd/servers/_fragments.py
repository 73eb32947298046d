"""Parameter servers to which learners report one fragment of the model at a time.

learner k      x_k <- x_k + local steps;   push x_k,f, where f has the next turn
server         collects reports of f;   closes the turn with the first report of the next
               x_f <- x_f + outer(x_f - x_k,f over the learners k that reported)
answer         x_k,f <- x_f, of the turn that was closed last
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jax_dsgd import transforms
from jax_dsgd._internal import fragments, leaves
from jax_dsgd._internal.fragments import Stacked
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.servers import _server
from jax_dsgd.servers._server import ServerState, ShardState, WorkerState


@dataclasses.dataclass(frozen=True, kw_only=True)
class FragmentServer(_server.ParameterServer):
  """A server that merges one fragment per turn.

  Its `outer` averages the displacements over `axis_name`, and its counts are
  merges. Nothing is compressed.

  Attributes:
    axis_name: the name of the learners' axis in `outer`.
    workers: the number of learners.
    fragments: the number of fragments.
    quorum: reports without which a turn is not closed.
    stacked: the leaves whose layers may be in different fragments.
  """

  axis_name: str
  workers: int
  fragments: int
  quorum: int
  stacked: Stacked = dataclasses.field(default=(), hash=False)

  def fragment_of(self, turn: jax.Array) -> jax.Array:
    """Returns the fragment that is merged in a turn.

    Each cycle begins one fragment later. In a fixed order, a learner that is only
    there at every other turn would always miss the same fragments.
    """
    return (turn + turn // self.fragments) % self.fragments


class TurnState(NamedTuple):
  """What the server knows of the open turn.

  Attributes:
    turn: its number, which is also the number of merges so far, int32.
    reports: the newest report of each learner, [workers, entries].
    weight: the weight of each report, [workers]; 0 without one.
    outer: for each fragment the state of the outer transform.
  """

  turn: jax.Array
  reports: jax.Array
  weight: jax.Array
  outer: tuple[Any, ...]


class LearnerTurns(NamedTuple):
  """What a learner knows of the turns, both int32.

  Attributes:
    open: the turn that was open when the server answered.
    next: the turn for which the learner reports next.
  """

  open: jax.Array
  next: jax.Array


class Report(NamedTuple):
  """What a learner pushes."""

  turn: jax.Array
  weight: jax.Array
  entries: jax.Array  # its parameters of this turn's fragment


class Merged(NamedTuple):
  """What the server answers."""

  turns: LearnerTurns
  entries: jax.Array  # the fragment that was merged last


@_server.init_server.register(FragmentServer)
def _(method: FragmentServer, params: PyTree) -> ServerState:
  dtype = _Fragments(params, method).dtype
  # The master copy; messages keep the dtype of the learners.
  floats = leaves.at_least_float32(leaves.communicated(params))
  params = leaves.merge(floats, params)
  model = _Fragments(params, method)
  state = TurnState(
    turn=jnp.zeros((), jnp.int32),
    reports=jnp.zeros((method.workers, model.entries), dtype),
    weight=jnp.zeros(method.workers),
    outer=tuple(method.outer.init(model.leaves_of(f)) for f in model.numbers),
  )
  return ServerState(
    params=params, outer=state, version=jnp.zeros((), jnp.int32)
  )


@_server.init_worker.register(FragmentServer)
def _(method: FragmentServer, params: PyTree) -> WorkerState:
  del method
  zero = jnp.zeros((), jnp.int32)
  return WorkerState(
    view=params, version=zero, memory=LearnerTurns(open=zero, next=zero)
  )


@_server.compute.register(FragmentServer)
def _(
  method: FragmentServer,
  gradient: _server.Gradient,
  worker: WorkerState,
  shard: ShardState,
  work: _server.Work,
  steps: jax.Array,
) -> tuple[Report, WorkerState, ShardState]:
  """Trains on from where the learner is, and reports the fragment of its next turn."""
  total, shard = _server.train(
    method, gradient, worker.view, shard, work, steps
  )
  params = optax.apply_updates(worker.view, total)
  turn = worker.memory.next
  report = Report(
    turn=turn,
    weight=jnp.float32(steps) * jnp.float32(work.examples) ** 2,
    entries=_Fragments(params, method).pack(method.fragment_of(turn)),
  )
  return report, worker._replace(view=params), shard


@_server.apply.register(FragmentServer)
def _(
  method: FragmentServer,
  server: ServerState,
  worker: WorkerState,
  index: jax.Array,
  payload: Report,
) -> ServerState:
  """Closes the open turn if this is the first report of the next, and keeps the report."""
  closes = (payload.turn > server.outer.turn) & _has_quorum(
    method, server.outer
  )
  params, state = jax.lax.cond(
    closes,
    lambda: _merge(method, server.params, server.outer, worker.view),
    lambda: (server.params, server.outer),
  )

  # A report for a turn that is closed comes too late.
  in_time = payload.turn == state.turn
  state = state._replace(
    reports=jnp.where(
      in_time, state.reports.at[index].set(payload.entries), state.reports
    ),
    weight=jnp.where(
      in_time, state.weight.at[index].set(payload.weight), state.weight
    ),
  )
  return ServerState(params=params, outer=state, version=server.version + 1)


@_server.answer.register(FragmentServer)
def _(
  method: FragmentServer,
  server: ServerState,
  worker: WorkerState,
  index: jax.Array,
) -> tuple[Merged, WorkerState]:
  turn = server.outer.turn
  # Without a quorum the turn stays open, and takes newer reports.
  next_turn = turn + _has_quorum(method, server.outer)
  model = _Fragments(optax.tree.cast_like(server.params, worker.view), method)
  payload = Merged(
    turns=LearnerTurns(open=turn, next=next_turn),
    entries=model.pack(method.fragment_of(jnp.maximum(turn - 1, 0))),
  )
  return payload, _server.receive(
    method, worker, index, payload, server.version
  )


@_server.receive.register(FragmentServer)
def _(
  method: FragmentServer,
  worker: WorkerState,
  index: jax.Array,
  payload: Merged,
  version: jax.Array,
) -> WorkerState:
  """Overwrites the fragment that was merged last, unless the learner has it already."""
  del index
  turn = payload.turns.open
  model = _Fragments(worker.view, method)
  view = jax.lax.cond(
    turn > worker.memory.open,
    lambda: model.replace(method.fragment_of(turn - 1), payload.entries),
    lambda: worker.view,
  )
  return WorkerState(view=view, version=version, memory=payload.turns)


def _has_quorum(method: FragmentServer, state: TurnState) -> jax.Array:
  return jnp.sum(state.weight > 0) >= method.quorum


def _merge(
  method: FragmentServer, params: PyTree, state: TurnState, view: PyTree
) -> tuple[PyTree, TurnState]:
  """Applies the outer transform to the reports of the open turn, and opens the next one."""
  model = _Fragments(params, method)
  # Learners started from the rounded parameters.
  start = _Fragments(optax.tree.cast_like(params, view), method)
  outer = optax.with_extra_args_support(method.outer)

  def merge(f: int) -> tuple[PyTree, tuple[Any, ...]]:
    x = model.leaves_of(f)

    def update(report, weight):
      delta = jax.tree.map(
        jnp.subtract, start.leaves_of(f), model.unpack(f, report)
      )
      control = transforms.Control(weight=weight)
      return outer.update(delta, state.outer[f], x, control=control)

    # All learners get the same updates, which are computed once.
    updates, new_state = jax.vmap(
      update, axis_name=method.axis_name, out_axes=None
    )(state.reports, state.weight)
    new_states = (*state.outer[:f], new_state, *state.outer[f + 1 :])
    return model.with_leaves(optax.apply_updates(x, updates)), new_states

  params, outer_states = model.switch(method.fragment_of(state.turn), merge)
  return params, TurnState(
    turn=state.turn + 1,
    reports=state.reports,
    weight=jnp.zeros_like(state.weight),
    outer=outer_states,
  )


class _Fragments:
  """The leaves of a model in fragments, which are sent as vectors of equal length.

  Each layer of a stacked leaf counts as a leaf. Shorter fragments are padded with
  zeros.
  """

  def __init__(self, params: PyTree, method: FragmentServer):
    self._params = params
    sent = fragments.unstack(leaves.communicated(params), {})
    self._axes = fragments.layer_axes(
      'async_decoupled_diloco', sent, method.stacked
    )
    self._leaves = fragments.unstack(sent, self._axes)
    self._fragment_of = fragments.by_size(
      fragments.parts(sent, self._axes), method.fragments
    )
    self.numbers = range(method.fragments)
    self.dtype = jnp.result_type(*self._leaves.values())
    self.entries = max(
      sum(x.size for x in self.leaves_of(f).values()) for f in self.numbers
    )

  def leaves_of(self, f: int) -> dict[str, jax.Array]:
    """Returns the leaves of a fragment by name."""
    return {
      name: self._leaves[name]
      for name, number in self._fragment_of.items()
      if number == f
    }

  def with_leaves(self, new: PyTree) -> PyTree:
    """Returns the model with new leaves in place of those with the same names."""
    return fragments.restack(new, self._params, self._axes)

  def switch(self, fragment: jax.Array, function: Callable[[int], Any]) -> Any:
    """Returns `function(fragment)`, for which the function knows the number."""
    return jax.lax.switch(
      fragment, [lambda f=f: function(f) for f in self.numbers]
    )

  def pack(self, fragment: jax.Array) -> jax.Array:
    """Returns the entries of a fragment."""

    def pack(f):
      parts = [
        x.reshape(-1).astype(self.dtype) for x in self.leaves_of(f).values()
      ]
      entries = jnp.concatenate([jnp.zeros(0, self.dtype), *parts])
      return jnp.pad(entries, (0, self.entries - entries.size))

    return self.switch(fragment, pack)

  def unpack(self, f: int, entries: jax.Array) -> dict[str, jax.Array]:
    """Undoes `pack`: returns the leaves of fragment f."""
    old = self.leaves_of(f)
    ends = np.cumsum([x.size for x in old.values()], dtype=int)
    parts = jnp.split(entries, ends)[:-1]  # without the padding
    return {
      name: part.reshape(x.shape).astype(x.dtype)
      for (name, x), part in zip(old.items(), parts, strict=True)
    }

  def replace(self, fragment: jax.Array, entries: jax.Array) -> PyTree:
    """Returns the model with other entries in a fragment."""
    return self.switch(
      fragment, lambda f: self.with_leaves(self.unpack(f, entries))
    )

"""One site: it takes steps, rolls back after an abort, and heals. See `driver`."""

from __future__ import annotations

import contextlib
import functools
import time
from collections.abc import Callable, Collection, Hashable, Mapping, Sequence
from concurrent import futures
from typing import Any, Literal, NamedTuple

import jax
import numpy as np

from jax_dsgd import collectives
from jax_dsgd._internal import leaves, membership
from jax_dsgd.actors._sites import (
  catch_up,
  inbox,
  links,
  rows,
  state_store,
  stepper,
  summaries,
)
from jax_dsgd.actors._sites.learner import Learner, Members, Row
from jax_dsgd.actors._sites.links import Quorum
from jax_dsgd.actors._sites.shares import Shares

Identity = Mapping[str, str | float]  # what must be equal on all sites
# What a site offers: its row, its shared state, or its parameters and batch statistics
Kind = Literal['whole', 'shared', 'model']
# The labels under which a site receives a state, and its difference to a newer one
STATE, DIFFERENCE = 'state', 'difference'

_ABORTS = (inbox.AbortedError, collectives.OtherProcessError)


class Report(NamedTuple):
  """What a member tells the driver after a segment.

  Attributes:
    step: the steps that the site has taken.
    committable: the steps whose exchanges it has waited for, and whose results are finite.
    starts_round: whether it is between two rounds of local steps, or has none.
    losses: by step.
    weight: that of these losses among the members'.
    seconds: the duration of the segment, without the time in which the site waited for others.
    sent: the bytes of its payloads.
    received: the bytes of the payloads that it received.
    batches: its own and those that it has taken over, where a micro-batch is a fraction.
    gradients: the number of its gradients.
    gradient_seconds: the part of `seconds` that they took.
    gradient_norm: their mean magnitude.
    drift: see `summaries.drift`; from before the exchange, if the round has ended.
    nonfinite: how many of its last gradients in a row were not finite.
    notes: its warnings.
  """

  step: int
  committable: int
  starts_round: bool
  losses: dict[int, float]
  weight: float
  seconds: float
  sent: int
  received: int
  batches: float
  gradients: int
  gradient_seconds: float
  gradient_norm: float
  drift: Sequence[float]
  nonfinite: int
  notes: Sequence[str]


class Failure(NamedTuple):
  """The result of a call that has raised, with the step to which the site can return."""

  error: Exception
  committable: int


class Site:
  """Holds one row, and executes the calls of the driver, one at a time.

  A site of several processes has one such object in each, and all get every call.
  Only its attributes may be used from other threads.

  Attributes:
    inbox: the messages of its peers.
    shelf: the state that it sends or receives.
  """

  def __init__(
    self, index: int, process: int = 0, new_stepper: Any = stepper.Stepper
  ):
    self._new_stepper = new_stepper
    self.inbox = inbox.Inbox()
    self.shelf = state_store.StateStore()
    self._index = index
    self._process = process
    self._step = 0
    self._drift: Sequence[float] = 0.0, 0.0
    self._stepper: Any = None
    self._port = collectives.Port(0, lambda *_: {})
    # By step that communicates, until its commit: the row before it, on the host
    self._uncommitted: dict[int, Row] = {}
    # By step, until they are tested: its last exchange, and the leaves that were in flight
    self._untested: dict[int, tuple[futures.Future[Any], Row]] = {}
    self._base: dict[str, np.ndarray] = {}  # See `catch_up`

  @property
  def progress(self) -> int:
    """A counter that grows while it works, for heartbeats."""
    batches = self._stepper.batches if self._stepper else 0
    return batches + self.inbox.arrivals

  @property
  def is_exchanging(self) -> bool:
    """Whether an exchange is running, which it also may between two calls."""
    newest = self._port.newest
    return newest is not None and not newest.done()

  def load(
    self, learner: Learner, devices: Sequence[Any], programs: dict[Any, Any]
  ) -> Identity:
    """Makes the model, and compiles its gradient. Sites may share the dict `programs`."""
    self._learner = learner = learner.on_site(self._index)
    self._stepper = self._new_stepper(self._index, learner, devices, programs)
    self._mesh = self._stepper.mesh
    self._port = port = collectives.Port(0, lambda *_: {}, self._mesh)
    self._row = self._stepper.initial()
    self._stepper.prepare(self._row)
    known = port.compute(summaries.identity, learner, self._stepper.frozen)
    norm = float(port.compute(rows.magnitude, self._row))
    return known | {'norm of the initial weights': norm}

  def call(self, name: str, *args: Any) -> Any:
    """Calls a method. An error becomes a `Failure`, unless it is one of the devices."""
    try:
      return getattr(self, name)(*args)
    except jax.errors.JaxRuntimeError:
      raise
    except Exception as error:
      return Failure(error, self._committable()[0])

  def ping(self) -> None:
    """Does nothing. The driver calls it to watch a site that is idle."""

  def obstacle(self, members: Members) -> str:
    """Returns why the method cannot run on these members; '' if it can."""
    try:
      self._stepper.cut(members)
    except ValueError as error:
      return str(error)
    return ''

  def start(self, quorum: Quorum) -> bool:
    """Enters a quorum with the leaves that it has received; missing ones are initialized.

    Returns:
      Whether the members keep the global batch.
    """
    keeps_batch = self._enter(quorum)
    named = self._received(STATE)
    self._base = {}
    with contextlib.suppress(*_ABORTS):
      if 'state' in self._row and not quorum.step:
        # This site has trained, but the run restarts without a checkpoint.
        self._row = self._stepper.initial()
      self._rebuild(named)
      if quorum.step:
        # A checkpoint without references has one model, which all members start from.
        references = membership.model_references(self._row).items()
        missing = {k: named[x] for k, x in references if k not in named}
        self._fill(lambda name, _: missing.get(name))
    return keeps_batch

  def reconfigure(
    self, quorum: Quorum, survivors: Members, has_caught_up: bool
  ) -> bool:
    """Enters a new quorum. Survivors roll back to its step, and the others heal.

    Returns:
      Whether the members keep the global batch.
    """
    is_survivor = self._index in survivors
    if is_survivor:
      self._roll_back(quorum.step)
    keeps_batch = self._enter(quorum)
    with contextlib.suppress(*_ABORTS):
      if is_survivor:
        # It keeps its row, except for the leaves that depend on the members.
        restarted = membership.restarted(self._row, joins=False)
        self._rebuild({}, leaves.by_name(self._row).keys() - restarted)
      else:
        named, difference = self._received(STATE), self._received(DIFFERENCE)
        assert named, 'a joiner must have received the state'
        # Otherwise a difference is left from a join that was given up.
        self._rebuild(
          catch_up.applied(named, difference if has_caught_up else {})
        )
        self._row = self._port.compute(rows.at_anchor, self._row)
      if not quorum.is_format_4:
        self._renew_references()
    return keeps_batch

  def advance(
    self, stop: int, committed: int, drain: bool, shares: Shares | None = None
  ) -> Report:
    """Runs one segment: up to `stop`, the end of a round, or a step that communicates.

    Without an abort, all members end at the same step. An abort ends the segment early,
    and the report then tells the driver how far this site can commit.

    Args:
      stop: the step at which the segment ends at the latest.
      committed: the steps that are committed, whose old rows can be freed.
      drain: whether to wait for the exchange in flight at `stop`.
      shares: the micro-batches of each site, if the driver divides them.
    """
    start = time.perf_counter()
    batches = self._stepper.batches
    self._stepper.seconds = self._stepper.norms = 0.0
    port = self._port
    port.blocked = 0.0
    self._uncommitted = {
      k: x for k, x in self._uncommitted.items() if k >= committed
    }
    losses = {}
    starts_round = False
    with contextlib.suppress(*_ABORTS):
      while self._step < stop:
        loss = self._take_step(shares)
        losses[self._step - 1] = loss
        # Report after an exchange, for its commit, and after a round, for joiners.
        has_sent = self._step - 1 in self._uncommitted
        begun = self._rounds_begun()
        if has_sent or begun == [False] or not (begun or self._is_full):
          break
      # Only the newest step's exchange may stay in flight. So the driver can commit the
      # others, and at most two old rows are kept.
      in_flight = 0 if drain and self._step == stop else 1
      untested = list(self._untested.values())
      for exchange, _ in untested[: len(untested) - in_flight]:
        port.wait(exchange)
      starts_round = not any(self._rounds_begun())
      if not starts_round:
        self._drift = summaries.drift(port, self._row)
    self._test_arrived()

    # The thread of exchanges may still be adding to these.
    traffic = self._links.traffic.copy()
    sent, received, waited = traffic - self._reported
    self._reported = traffic
    notes, self._stepper.notes = self._stepper.notes, []
    gradients = self._stepper.batches - batches
    return Report(
      step=self._step,
      committable=self._committable()[0],
      starts_round=starts_round,
      losses=losses,
      weight=self._stepper.weight,
      seconds=float(time.perf_counter() - start - min(port.blocked, waited)),
      sent=int(sent),
      received=int(received),
      batches=gradients / (self._learner.balance or 1),
      gradients=gradients,
      gradient_seconds=self._stepper.seconds,
      gradient_norm=self._stepper.norms / max(gradients, 1),
      drift=self._drift,
      nonfinite=self._stepper.nonfinite,
      notes=notes,
    )

  def metrics(self) -> Mapping[str, float]:
    """Returns the metrics of the newest row that has no result in flight."""
    return self._port.compute(self._learner.metrics, self._committable()[1])

  def evaluate(self) -> Mapping[str, float]:
    """Returns the metrics of this site's model."""
    frozen = self._stepper.frozen
    return self._port.compute(self._learner.evaluate, frozen, self._row)

  def evaluate_mean(self) -> Mapping[str, float]:
    """Returns the metrics of the members' mean model, which they all-reduce."""
    with contextlib.suppress(*_ABORTS):
      own = self._learner.evaluated(self._row)
      row = self._row | self._stepper.mean(self._port, own)
      frozen = self._stepper.frozen
      return self._port.compute(self._learner.evaluate, frozen, row)
    return {}

  def summarize(self, step: int) -> state_store.Arrays:
    """Returns the summaries of its model at the last commit."""
    self._roll_back(step)
    return self._port.compute(summaries.of_row, self._row, self._mesh)

  def offer(self, step: int, label: Hashable, kind: Kind) -> None:
    """Puts leaves of the last commit on the shelf, from where they travel while it trains."""
    self._roll_back(step)
    views = {'whole': lambda x: x, 'shared': self._shared, 'model': rows.model}
    view = self._port.compute(views[kind], self._row)
    self.shelf.put(label, rows.on_host(view))

  def keep_base(self, step: int) -> None:
    """Keeps the shared state that a joiner is downloading."""
    self._roll_back(step)
    self._base = rows.on_host(self._port.compute(self._shared, self._row))

  def catch_up(self, step: int, label: Hashable | None = None) -> None:
    """Moves to the state that a joiner can reach from the base. The donor offers the way."""
    self._roll_back(step)
    shared = dict(self._port.compute(self._shared, self._row))
    sent = None if label is None else {}
    self._fill(catch_up.leaf_by_leaf(self._row, self._base, shared, sent))
    if sent is not None:
      self.shelf.put(label, sent)

  def realign(self, step: int, donor: int, names: Sequence[str]) -> None:
    """Copies some leaves from another member. Its local model moves with its anchor."""
    self._roll_back(step)
    old, new = rows.on_host(self._row), {}
    with contextlib.suppress(*_ABORTS):
      for name in names:
        copy = functools.partial(self._links.common, {name: old[name]}, donor)
        new |= self._port.together(copy)
      for anchor, name in membership.model_references(
        self._row, anchors=True
      ).items():
        if anchor in new and name not in new:
          new[name] = old[name] + (new[anchor] - old[anchor])
      self._fill(lambda name, _: new.get(name))

  def _take_step(self, shares: Shares | None) -> float:
    """Takes one step, and returns its loss. Its exchanges may still be in flight."""
    port, step = self._port, self._step
    if self._mesh is not None:
      self._row = port.compute(lambda: rows.placed(self._row, self._mesh))
    if not rows.rounds_of(self._row['state']):
      rows.start_copies(self._row)
    before = port.newest
    port.before_exchange = self._move_row_to_host
    try:
      new_row, loss = self._stepper.step(port, dict(self._row), step, shares)
    finally:
      port.before_exchange = str
    row = self._row

    # Test what has arrived. The other leaves are tested before the step is committed.
    exchange = port.newest
    is_in_flight = exchange is not None and not port.has_waited(exchange)
    new_row = new_row if is_in_flight else port.arrived(new_row)
    self._stepper.require_finite(row, leaves.arrays(new_row), step)
    if exchange is not None and exchange is not before:
      self._uncommitted[step] = row
      late = jax.tree.map(lambda x: None if leaves.is_array(x) else x, new_row)
      self._untested[step] = exchange, late
    self._row = new_row
    self._step += 1
    return loss

  def _move_row_to_host(self) -> None:
    """Keeps the row for a rollback, so that this step may overwrite it on the devices."""
    port = self._port
    port.before_exchange = str
    # The last exchange may still read the row, and its results are not tested yet.
    for exchange, _ in self._untested.values():
      port.wait(exchange)
    self._test_arrived()
    self._drift = summaries.drift(port, self._row)
    self._row = port.compute(rows.off_device, self._row)

  def _test_arrived(self) -> None:
    """Tests the results of the exchanges that it has waited for, so that they can be committed.

    An exchange that has merely ended does not count, or the step to which an abort
    returns would depend on timing.
    """
    for step, (exchange, late) in list(self._untested.items()):
      if not self._port.has_waited(exchange):
        return
      late = self._port.arrived(late)
      self._stepper.require_finite(self._uncommitted[step], late, step)
      del self._untested[step]
      if exchange is self._port.newest:
        self._port.newest = None  # It holds its results on the devices.

  def _rounds_begun(self) -> list[bool]:
    """Returns whether each `local_steps` is inside a round, without duplicates."""
    nodes = rows.rounds_of(self._row['state'])
    steps = [np.asarray(self._port.arrived(x.step)) for x in nodes]
    return sorted({bool(x.any()) for x in steps})

  def _committable(self) -> tuple[int, Row]:
    """Returns the step and the row before the oldest exchange that is not tested."""
    for step in self._untested:
      return step, self._uncommitted[step]
    return self._step, self._row

  def _roll_back(self, step: int) -> None:
    """Returns to the last commit. Without an old row, this site is at that step already."""
    self._row = self._uncommitted.get(step, self._row)
    self._uncommitted, self._untested = {}, {}
    self._row = self._port.compute(rows.placed, self._row, self._mesh)
    self._step = step

  def _enter(self, quorum: Quorum) -> bool:
    """Aborts all earlier quorums, and connects to the members of this one."""
    self.inbox.abort(quorum.id - 1)
    members = tuple(quorum.peers)
    self._step = quorum.step
    self._uncommitted, self._untested = {}, {}
    self._is_full = len(members) == self._learner.workers
    self._is_format_4 = quorum.is_format_4
    self._links = links.Links(
      quorum,
      self._index,
      self._process,
      self.inbox,
      allows_nan=lambda: self._stepper.is_guarded,
    )
    self._reported = self._links.traffic.copy()
    rank = members.index(self._index)
    self._port = collectives.Port(rank, self._links.swap, self._mesh)
    self._init = self._stepper.cut(members).init
    return self._stepper.enter(members, takes_over=quorum.takes_over)

  def _shared(self, row: Row) -> Mapping[str, Any]:
    """Returns the shared state, in which the anchor stands for the parameters if it can."""
    return rows.shared(rows.at_anchor(row), corrects_bias=not self._is_format_4)

  def _received(self, label: str) -> state_store.Arrays:
    named = self.shelf.get(label)
    self.shelf.drop(label)
    return named

  def _fill(self, part_of: Callable[[str, Any], np.ndarray | None]) -> None:
    """Replaces one leaf after the other by `part_of(name, leaf)`, if that is a part that fits."""
    names = [*leaves.by_name(self._row)]
    arrays, structure = jax.tree.flatten(self._row)
    self._row = {}
    try:
      for i, name in enumerate(names):
        part = part_of(name, arrays[i])
        if part is not None:
          fill = functools.partial(rows.with_part, arrays[i], part, self._mesh)
          arrays[i] = self._port.compute(fill)
    finally:
      self._row = structure.unflatten(arrays)

  def _rebuild(
    self, named: state_store.Arrays, kept: Collection[str] = ()
  ) -> None:
    """Initializes the state for the current quorum, except for received and kept leaves."""
    port = self._port
    # The devices hold one row at a time.
    self._row = rows.off_device(self._row)
    old = {k: x for k, x in leaves.by_name(self._row).items() if k in kept}
    self._fill(lambda k, _: None if k.startswith('state') else named.get(k))
    model = {name: self._row[name] for name in self._learner.shapes}
    model = port.compute(rows.placed, model, self._mesh)
    row = model | {'state': port.arrived(self._init(port, model['params']))}
    # This also copies leaves that belong to someone else, such as a constant of the method.
    self._row = rows.off_device(rows.replaced(row, old))
    del model, row
    self._fill(lambda k, _: named.get(k) if k.startswith('state') else None)
    self._row = port.compute(rows.placed, self._row, self._mesh)

  def _renew_references(self) -> None:
    """Restarts the references of gossip at a model that all members put together."""
    if references := membership.model_references(self._row):
      own = self._port.compute(rows.own_params, self._row)
      params = rows.on_host({'params': own})
      own = {name: params[x] for name, x in references.items()}
      common = self._port.together(lambda: self._links.common(own))
      self._fill(lambda name, _: common.get(name))

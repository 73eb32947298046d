"""One site: it takes steps, rolls back after an abort, and heals. See `driver`."""

from __future__ import annotations

import contextlib
import functools
import importlib.metadata
import itertools
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from concurrent import futures
from typing import Any, NamedTuple

import jax
import numpy as np

from jax_dsgd import collectives, runtime
from jax_dsgd._internal import membership
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.actors._sites import inbox, rows
from jax_dsgd.actors._sites import learner as learner_lib
from jax_dsgd.actors._sites.learner import Data, Learner, Members, Row

Deliver = Callable[..., object]  # `Inbox.deliver` of a site, from anywhere
Identity = Mapping[str, str | float]  # what must be equal on all sites


class Quorum(NamedTuple):
  """The sites that train together from a step on, with the address of each."""

  id: int
  step: int
  peers: Mapping[int, Deliver]


class Report(NamedTuple):
  """What a member tells the driver after a segment.

  Attributes:
    step: the steps that the site has taken.
    committable: the steps before its oldest exchange that is in flight or aborted;
      `step` if there is none.
    starts_round: whether it is between two rounds of local steps, or has none.
    losses: by step.
    seconds: the duration of the segment, without the time in which the site waited for others.
    sent: the bytes of its payloads.
    received: the bytes of the payloads that it received.
  """

  step: int
  committable: int
  starts_round: bool
  losses: dict[int, float]
  seconds: float
  sent: int
  received: int


def identity(learner: Learner, frozen: PyTree) -> dict[str, str | float]:
  """Returns the versions, shapes and fingerprints by which a site is admitted."""
  versions = {}
  for name in ('jax-dsgd', 'jax', 'optax'):
    with contextlib.suppress(importlib.metadata.PackageNotFoundError):
      versions[f'version of {name}'] = importlib.metadata.version(name)
  shapes = {
    f'shape of {name}': f'{x.dtype}{list(x.shape)}'
    for name, x in rows.by_name(learner.shapes).items()
  }
  shapes['number of leaves'] = str(len(shapes))
  known: dict[str, Any] = versions | dict(learner.fingerprints()) | shapes
  if frozen is not None:
    known['norm of the frozen weights'] = float(rows.magnitude(frozen))
  return known


class Site:
  """Holds one row, and executes the calls of the driver, one at a time.

  Only its attributes may be used from other threads.

  Attributes:
    inbox: the messages of its peers.
    progress: a counter that grows while it works, for heartbeats.
  """

  def __init__(self, index: int):
    self.inbox = inbox.Inbox()
    self.progress = 0
    self._index = index
    self._step = 0
    # By step that communicates, until its commit: the row before it, and its last exchange
    self._uncommitted: dict[int, tuple[Row, futures.Future[Any]]] = {}
    self._traffic = [0, 0, 0.0]  # bytes sent and received, and seconds waited
    self._reported = list(self._traffic)

  def load(
    self, learner: Learner, devices: Sequence[Any], programs: dict[Any, Any]
  ) -> Identity:
    """Makes the model, and compiles its gradient. Sites may share the dict `programs`."""
    self._learner = learner
    self._programs = programs
    self._mesh = mesh = None
    if len(devices) > 1:
      mesh = runtime.make_mesh(devices=devices, **{rows.AXIS: len(devices)})
      self._mesh = mesh
    self._members = tuple(range(learner.workers))
    self._port = port = collectives.Port(0, lambda *_: {}, mesh)

    def with_sharding(x):
      return x.update(sharding=rows.sharding_of(x, mesh))

    def gradient(frozen, row, data):
      gradients, others = learner.gradient(frozen, row, data)
      return rows.constrained(gradients, mesh), others

    self._init = lambda: learner.init(lambda x: jax.tree.map(with_sharding, x))
    self._gradient = programs.setdefault(mesh, jax.jit(gradient))
    self._point = learner.gradient_point and jax.jit(learner.gradient_point)
    self._row, self._frozen = port.compute(self._init)
    self._data = self._read()
    self._like = jax.eval_shape(lambda x: x, self._gradient_at(self._data))
    self._cut(self._members)
    known = port.compute(identity, learner, self._frozen)
    norm = float(port.compute(rows.magnitude, self._row))
    return known | {'norm of the initial weights': norm}

  def obstacle(self, members: Members) -> str:
    """Returns why the method cannot run on these members; '' if it can."""
    try:
      self._cut(members)
    except ValueError as error:
      return str(error)
    return ''

  def start(self, quorum: Quorum, named: rows.Named) -> None:
    """Enters a quorum with the leaves of a checkpoint; missing ones are initialized."""
    self._enter(quorum)
    with contextlib.suppress(inbox.AbortedError):
      if 'state' in self._row and not quorum.step:
        # This site has trained, but the run restarts without a checkpoint.
        self._row, self._frozen = self._port.compute(self._init)
      self._rebuild(named)

  def reconfigure(self, quorum: Quorum, survivors: Members) -> int:
    """Enters a new quorum. Survivors roll back to its step, and the others heal.

    Returns:
      The bytes that this site has downloaded.
    """
    if quorum.step in self._uncommitted:
      # Roll back. Otherwise a survivor is at that step already.
      self._row = self._uncommitted[quorum.step][0]
    self._enter(quorum)
    with contextlib.suppress(inbox.AbortedError):
      if self._index not in survivors:
        # Heal from the first survivor.
        (named,) = self.inbox.take(quorum.id, 'row', survivors[:1]).values()
        self._rebuild(named)
        return rows.nbytes(named.values())
      row = self._port.arrived(self._row)
      joiners = quorum.peers.keys() - survivors
      if joiners and self._index == survivors[0]:
        # Send the joiners all leaves but those that they initialize themselves.
        named = rows.for_joiner(row, membership.restarted(row, joins=True))
        for site in joiners:
          quorum.peers[site](quorum.id, 'row', self._index, named)
      # A survivor keeps its row, except for the leaves that depend on the members.
      restarted = membership.restarted(row, joins=False)
      self._rebuild(
        {k: x for k, x in rows.by_name(row).items() if k not in restarted}
      )
    return 0

  def advance(self, stop: int, committed: int, drain: bool) -> Report:
    """Runs one segment: up to `stop`, the end of a round, or a step that communicates.

    Without an abort, all members end at the same step. An abort ends the segment early,
    and the report then tells the driver how far this site can commit.

    Args:
      stop: the step at which the segment ends at the latest.
      committed: the steps that are committed, whose old rows can be freed.
      drain: whether to wait for the exchange in flight at `stop`.
    """
    start = time.perf_counter()
    port = self._port
    port.blocked = 0.0
    self._uncommitted = {
      k: x for k, x in self._uncommitted.items() if k >= committed
    }
    losses = {}
    starts_round = False
    with contextlib.suppress(inbox.AbortedError):
      while self._step < stop:
        loss = self._take_step()
        losses[self._step - 1] = loss
        # Report after an exchange, for its commit, and after a round, for joiners.
        has_sent = self._step - 1 in self._uncommitted
        if has_sent or self._rounds_begun() == [False]:
          break
      # Only the newest step's exchange may stay in flight. So the driver can commit the
      # others, and at most two old rows are kept.
      exchanges = [exchange for _, exchange in self._uncommitted.values()]
      in_flight = 0 if drain and self._step == stop else 1
      for exchange in exchanges[: len(exchanges) - in_flight]:
        port.wait(exchange)
      starts_round = not any(self._rounds_begun())

    # The thread of exchanges may still be adding to these.
    sent, received, waited = np.subtract(
      now := list(self._traffic), self._reported
    )
    self._reported = now
    return Report(
      step=self._step,
      committable=self._committable()[0],
      starts_round=starts_round,
      losses=losses,
      seconds=float(time.perf_counter() - start - min(port.blocked, waited)),
      sent=int(sent),
      received=int(received),
    )

  def metrics(self) -> Mapping[str, float]:
    """Returns the metrics of the newest row that has no result in flight."""
    return self._port.compute(self._learner.metrics, self._committable()[1])

  def evaluate(self) -> Mapping[str, float]:
    """Returns the metrics of this site's model."""
    return self._port.compute(self._learner.evaluate, self._frozen, self._row)

  def leaves(self, known: Collection[bytes]) -> list[tuple[bytes, Any]]:
    """Returns the hash of each leaf of the row, and the leaf unless its hash is known."""
    arrays = map(rows.on_host, jax.tree.leaves(self._port.arrived(self._row)))
    hashed = ((rows.digest(x), x) for x in arrays)
    return [(key, None if key in known else x) for key, x in hashed]

  def _take_step(self) -> float:
    """Takes one step, and returns its loss. Its exchanges may still be in flight."""
    port = self._port
    self._row = row = port.arrived(self._row, wait=False)
    if self._mesh is not None:
      self._row = row = port.compute(lambda: rows.placed(row, self._mesh))
    data = self._read()
    before = port.newest
    try:
      _, update = self._cut(self._members)
      new, loss = update(port, self._frozen, row, data, self._gradient_at(data))
      loss = float(port.arrived(loss))
    finally:
      # If the step began an exchange, keep the old row, even after an abort.
      if port.newest is not before and port.newest is not None:
        self._uncommitted[self._step] = row, port.newest
    self._row = new
    self._step += 1
    self.progress += 1
    return loss

  def _read(self) -> Data:
    batch, others = self._learner.read(self._index, self._step, self._members)
    return rows.spread(batch, self._mesh), others

  def _gradient_at(self, data: Data) -> Any:
    row = {name: self._row[name] for name in self._learner.shapes}
    if self._point and 'state' in self._row:
      row['params'] = self._port.compute(
        self._point, row['params'], self._row['state']
      )
    return self._port.compute(self._gradient, self._frozen, row, data)

  def _rounds_begun(self) -> list[bool]:
    """Returns whether each `local_steps` is inside a round, without duplicates."""
    nodes = rows.rounds_of(self._row['state'])
    return sorted(
      {bool(np.asarray(self._port.arrived(x.step)).any()) for x in nodes}
    )

  def _committable(self) -> tuple[int, Row]:
    """Returns the step and the row before the oldest exchange that has not succeeded."""
    for step, (row, exchange) in self._uncommitted.items():
      if not exchange.done() or exchange.exception():
        return step, row
    return self._step, self._row

  def _cut(self, members: Members) -> tuple[Any, Any]:
    """Returns `init` and `update` of the method of these members."""
    learner = self._learner
    tx = learner.method(members)
    key = tx, len(members), self._mesh

    def trace():
      if key in self._programs:
        return
      cut = functools.partial(
        collectives.cut_at_collectives,
        axis_name=learner.axis_name,
        count=len(members),
      )
      row = learner_lib.row_shapes(learner, members)
      like = self._frozen, row, self._data, self._like
      self._programs[key] = (
        cut(lambda x: rows.constrained(tx.init(x), self._mesh), row['params']),
        cut(functools.partial(learner.update, tx), *like),
      )

    if key not in self._programs:
      self._port.compute(trace)
    return self._programs[key]

  def _enter(self, quorum: Quorum) -> None:
    """Aborts all earlier quorums, and connects to the members of this one."""
    self.inbox.abort(quorum.id - 1)
    self._members = members = tuple(quorum.peers)
    self._step = quorum.step
    self._uncommitted = {}
    # All members swap in the same order, so a counter matches their messages.
    tags = itertools.count()

    def swap(parcels, senders):
      tag = next(tags)
      for rank, parcel in parcels.items():
        quorum.peers[members[rank]](quorum.id, tag, self._index, parcel)
        self._traffic[0] += rows.nbytes(parcel.values())
      self.progress += 1
      start = time.perf_counter()
      try:
        taken = self.inbox.take(quorum.id, tag, [members[x] for x in senders])
      finally:
        self._traffic[2] += time.perf_counter() - start
      self._traffic[1] += sum(rows.nbytes(x.values()) for x in taken.values())
      return {members.index(site): x for site, x in taken.items()}

    self._port = collectives.Port(members.index(self._index), swap, self._mesh)

  def _rebuild(self, named: rows.Named) -> None:
    """Initializes the state for the current quorum, and overwrites it with these leaves."""
    port = self._port
    model = {name: self._row[name] for name in self._learner.shapes}
    model = port.compute(rows.placed, rows.filled(model, named), self._mesh)
    init, _ = self._cut(self._members)
    row = model | {'state': port.arrived(init(port, model['params']))}
    self._row = port.compute(rows.placed, rows.filled(row, named), self._mesh)

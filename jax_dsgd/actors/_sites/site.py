"""One site: its row, its steps, and the rows to which it may have to go back."""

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


class Group(NamedTuple):
  """The members from some step on, and how each is reached."""

  epoch: int
  step: int
  peers: Mapping[int, Deliver]


class Report(NamedTuple):
  """All that the driver learns of a turn.

  Attributes:
    step: the steps that the site has done.
    settled: the same, or the step of its oldest exchange that has not ended.
    starts_round: whether no round of local steps has begun.
    losses: by step.
    seconds: those of the turn, without the time in which the site waited for others.
    sent: the bytes of its payloads.
    received: the same of its peers.
  """

  step: int
  settled: int
  starts_round: bool
  losses: dict[int, float]
  seconds: float
  sent: int
  received: int


def identity(learner: Learner, frozen: PyTree) -> dict[str, str | float]:
  """Returns what a process has installed and has read."""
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
  """Does what the driver calls. Only its `inbox` is used from other threads.

  Attributes:
    inbox: the messages of its peers.
    moves: a counter that grows while it works.
  """

  def __init__(self, index: int):
    self.inbox = inbox.Inbox()
    self.moves = 0
    self._index = index
    self._step = 0
    # By step: the row before it, and its last exchange, until the driver counts it
    self._open: dict[int, tuple[Row, futures.Future[Any]]] = {}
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
    self._row, self._frozen = port.compute(self._init)
    self._data = self._read()
    self._like = jax.eval_shape(lambda x: x, self._gradient_at(self._data))
    self._cut(self._members)
    known = port.compute(identity, learner, self._frozen)
    norm = float(port.compute(rows.magnitude, self._row))
    return known | {'norm of the initial weights': norm}

  def refusal(self, members: Members) -> str:
    """Returns why the method cannot run on these members; '' if it can."""
    try:
      self._cut(members)
    except ValueError as error:
      return str(error)
    return ''

  def start(self, group: Group, named: rows.Named) -> None:
    """Begins with the leaves of a checkpoint; those that are missing are new."""
    self._enter(group)
    with contextlib.suppress(inbox.VoidError):
      if 'state' in self._row and not group.step:
        self._row, self._frozen = self._port.compute(self._init)
      self._renew(named)

  def regroup(self, group: Group, kept: Members) -> int:
    """Goes on with other members, of which those that are not `kept` join.

    Returns:
      The bytes that this site has downloaded.
    """
    if group.step in self._open:
      self._row = self._open[group.step][0]
    self._enter(group)
    with contextlib.suppress(inbox.VoidError):
      if self._index not in kept:
        (named,) = self.inbox.take(group.epoch, 'row', kept[:1]).values()
        self._renew(named)
        return rows.nbytes(named.values())
      row = self._port.arrived(self._row)
      joiners = group.peers.keys() - kept
      if joiners and self._index == kept[0]:
        named = rows.for_joiner(row, membership.restarted(row, joins=True))
        for site in joiners:
          group.peers[site](group.epoch, 'row', self._index, named)
      anew = membership.restarted(row, joins=False)
      self._renew({k: x for k, x in rows.by_name(row).items() if k not in anew})
    return 0

  def advance(self, stop: int, counted: int, settles: bool) -> Report:
    """Takes steps up to `stop`, the end of a round, or one that communicates.

    Args:
      stop: the most steps that are done afterwards.
      counted: the driver will not go back to a step before this one.
      settles: whether to wait for the exchange in flight at `stop`.
    """
    start = time.perf_counter()
    port = self._port
    port.blocked = 0.0
    self._open = {k: x for k, x in self._open.items() if k >= counted}
    losses = {}
    starts_round = False
    with contextlib.suppress(inbox.VoidError):
      while self._step < stop:
        loss = self._take_step()
        losses[self._step - 1] = loss
        if self._step - 1 in self._open or self._rounds_begun() == [False]:
          break
      # At most one exchange stays in flight, so at most two old rows are kept.
      exchanges = [exchange for _, exchange in self._open.values()]
      in_flight = 0 if settles and self._step == stop else 1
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
      settled=self._settled()[0],
      starts_round=starts_round,
      losses=losses,
      seconds=float(time.perf_counter() - start - min(port.blocked, waited)),
      sent=int(sent),
      received=int(received),
    )

  def metrics(self) -> Mapping[str, float]:
    """Returns the metrics of the newest row that has no result in flight."""
    return self._port.compute(self._learner.metrics, self._settled()[1])

  def evaluate(self) -> Mapping[str, float]:
    """Returns the metrics of this site's model."""
    return self._port.compute(self._learner.evaluate, self._frozen, self._row)

  def leaves(self, known: Collection[bytes]) -> list[tuple[bytes, Any]]:
    """Returns the hash of each leaf of the row, and the leaf unless its hash is known."""
    arrays = map(rows.on_host, jax.tree.leaves(self._port.arrived(self._row)))
    hashed = ((rows.digest(x), x) for x in arrays)
    return [(key, None if key in known else x) for key, x in hashed]

  def _take_step(self) -> float:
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
      if port.newest is not before and port.newest is not None:
        self._open[self._step] = row, port.newest
    self._row = new
    self._step += 1
    self.moves += 1
    return loss

  def _read(self) -> Data:
    batch, others = self._learner.read(self._index, self._step, self._members)
    return rows.spread(batch, self._mesh), others

  def _gradient_at(self, data: Data) -> Any:
    row = {name: self._row[name] for name in self._learner.shapes}
    return self._port.compute(self._gradient, self._frozen, row, data)

  def _rounds_begun(self) -> list[bool]:
    nodes = rows.rounds_of(self._row['state'])
    return sorted(
      {bool(np.asarray(self._port.arrived(x.step)).any()) for x in nodes}
    )

  def _settled(self) -> tuple[int, Row]:
    for step, (row, exchange) in self._open.items():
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

  def _enter(self, group: Group) -> None:
    """Leaves the old group, and connects to the new one."""
    self.inbox.void(group.epoch - 1)
    self._members = members = tuple(group.peers)
    self._step = group.step
    self._open = {}
    tags = itertools.count()

    def swap(parcels, senders):
      tag = next(tags)
      for rank, parcel in parcels.items():
        group.peers[members[rank]](group.epoch, tag, self._index, parcel)
        self._traffic[0] += rows.nbytes(parcel.values())
      self.moves += 1
      start = time.perf_counter()
      try:
        taken = self.inbox.take(group.epoch, tag, [members[x] for x in senders])
      finally:
        self._traffic[2] += time.perf_counter() - start
      self._traffic[1] += sum(rows.nbytes(x.values()) for x in taken.values())
      return {members.index(site): x for site, x in taken.items()}

    self._port = collectives.Port(members.index(self._index), swap, self._mesh)

  def _renew(self, named: rows.Named) -> None:
    """Makes the state of the present members, with these leaves in place of new ones."""
    port = self._port
    model = {name: self._row[name] for name in self._learner.shapes}
    model = port.compute(rows.placed, rows.filled(model, named), self._mesh)
    init, _ = self._cut(self._members)
    row = model | {'state': port.arrived(init(port, model['params']))}
    self._row = port.compute(rows.placed, rows.filled(row, named), self._mesh)

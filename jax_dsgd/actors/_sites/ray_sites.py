"""Sites as Ray actors. Payloads go from actor to actor, and never through the driver.

While a call runs, the driver polls a heartbeat of each site. A site is lost if one of its
actors dies, its heartbeat times out, or it makes no progress without waiting for a
peer. The driver then kills all its actors, requests new ones, and aborts the quorum.
"""

from __future__ import annotations

import collections
import functools
import logging
import time
from collections.abc import Mapping, Sequence
from typing import Any

import jax

from jax_dsgd.actors._shared import connection
from jax_dsgd.actors._sites import roster, stepper, transfers
from jax_dsgd.actors._sites.learner import Learner
from jax_dsgd.actors._sites.links import Deliver
from jax_dsgd.actors._sites.placement import Placement
from jax_dsgd.actors._sites.remote import DiedError, Remote
from jax_dsgd.actors._sites.site import Failure, Identity, Report
from jax_dsgd.actors._sites.starts import Starter

_LOG = logging.getLogger('jax_dsgd.actors')
_LONGEST_DELAY = 300  # seconds before a site is requested again


class RayLauncher(connection.Connection):
  """Starts sites as actors on a Ray cluster."""

  def sites(
    self,
    source: roster.Source,
    learner: Learner,
    shards: Sequence[int],
    hosts: int = 1,
  ) -> roster.Roster:
    """Connects, and requests one actor per process of each site."""
    self._kill_all()
    devices = [x // hosts for x in shards]
    resources = self._connect(devices, hosts)
    if hosts == 1:
      devices = list(map(connection.devices, shards, resources))
    is_limited = self._address != 'local' and self._wanted is None
    actors = Actors(
      self._ray,
      source,
      devices,
      Placement(self._ray, resources, hosts, is_limited=is_limited),
      timeout=self._timeout,
      restarts=self._most_restarts,
      processes=self.processes,
    )
    actors.is_remote = self._address != 'local'
    return actors


class Remotes(roster.Roster):
  """Calls sites in other processes, and watches their heartbeats."""

  grace = 10.0
  patience = 0.25
  heartbeat = 0.5  # seconds

  def __init__(self, timeout: float, restarts: int):
    super().__init__(restarts)
    self._timeout = timeout
    self._waiting: connection.Waiting | None = None
    self._actors: dict[int, Remote] = {}

  def call(
    self, name: str, arguments: Mapping[int, Sequence[Any]], quorum_id: int
  ) -> dict[int, Any]:
    start = time.monotonic()
    actors = {index: self._actors[index] for index in arguments}
    running = {}
    for index, actor in actors.items():
      for handle in actor.handles:
        running[actor.ask(handle, 'call', name, *arguments[index])] = index
      actor.heard = actor.progressed = start
      actor.status = actor.status._replace(awaited=frozenset())
    # Training ends a wait for sites, so the next one is timed anew.
    self._waiting = None if name == 'advance' else self._waiting

    results = collections.defaultdict(list)
    while running:
      done = next(iter(actors.values())).done([*running], self.heartbeat)
      lost = {}
      has_failed = False
      for ref in done:
        index = running.pop(ref)
        actors[index].progressed = time.monotonic()
        try:
          results[index] += actors[index].get([ref])
          has_failed = isinstance(results[index][-1], Failure)
        except DiedError:
          lost[index] = 'died'
        except jax.errors.JaxRuntimeError as error:  # Such as a failed GPU
          lost[index] = f'failed with {stepper.described(error)}'
      if not done:
        # No site has finished within a heartbeat: look for hung ones.
        lost = self._hung(actors, set(running.values()), name, start)
      for index, reason in lost.items():
        self.restart(index, reason)
        results.pop(index, None)
        del actors[index]
        running = {ref: x for ref, x in running.items() if x != index}
      if lost or has_failed:
        # Abort. The survivors stop waiting for that site, and still report.
        for actor in actors.values():
          for handle in actor.handles:
            actor.ask(handle, 'mail', 'abort', quorum_id)
    return {index: _of_site(x) for index, x in results.items()}

  def shelves(self, site: int) -> list[transfers.Endpoint]:
    actor = self._actors[site]
    return [actor.endpoint(x, self._timeout) for x in actor.handles]

  def _hung(
    self,
    actors: Mapping[int, Remote],
    running: set[int],
    name: str,
    start: float,
  ) -> dict[int, str]:
    """Polls the heartbeats, and returns the sites that block a call, with the reasons."""
    now = time.monotonic()
    # Evaluations show no progress.
    limit = self._timeout + connection.PREPARATION * (name != 'advance')
    timeout = f'within the timeout of {self._timeout:g} s'
    hung = {}
    for index, actor in actors.items():
      try:
        actor.listen(may_compile=now < start + connection.PREPARATION)
      except DiedError:
        hung[index] = 'died'
      if now > actor.heard + self._timeout:
        # The process is frozen, or the driver cannot reach it.
        hung[index] = f'did not answer {timeout}'
      elif index in running and not actor.status.awaited:
        # It is alive and waits for no peer, so it must make progress.
        if now > actor.progressed + limit:
          hung[index] = f'did not finish a step {timeout}'

    # If all wait for each other, a link between sites is cut. Drop the site for which
    # the most are waiting.
    awaited = collections.Counter(
      x for i in running for x in actors[i].status.awaited if x in actors
    )
    stalled = now - max(actor.progressed for actor in actors.values())
    if awaited and not hung and stalled > limit + 4 * self.heartbeat:
      hung[awaited.most_common(1)[0][0]] = f'did not reach its peers {timeout}'
    return hung


class Actors(Remotes):
  """The actors of all sites. A lost site is requested again, and waits for its machines."""

  def __init__(
    self,
    ray: Any,
    source: roster.Source,
    devices: Sequence[int],
    placement: Placement,
    *,
    timeout: float,
    restarts: int,
    processes: dict[int, int],
  ):
    super().__init__(timeout, restarts)
    self._ray = ray
    self._starter = Starter(ray, source, devices, placement)
    self._workers = len(devices)
    self._placement = placement
    self._processes = processes
    self._due: dict[int, float] = {}  # when each lost site is requested again
    self._successor: tuple[int, Remote] | None = None  # of a site that moves
    self._next_move = 0.0
    for index in range(len(devices)):
      self._start(index)

  def ready(self) -> Mapping[int, Identity | Exception]:
    for index in [k for k, x in self._due.items() if x <= time.monotonic()]:
      self._start(index)
    for index, actor in list(self._actors.items()):
      if actor.loaded is None:
        if reason := self._starter.poll(index, actor, self._taken()):
          self.restart(index, reason)
        elif actor.pids:
          self._processes[index] = actor.pids[0]
    loaded = {index: actor.loaded for index, actor in self._actors.items()}
    return {index: x for index, x in loaded.items() if x is not None}

  def address(self, site: int) -> list[Deliver]:
    handles = self._actors[site].handles
    return [functools.partial(_deliver, x) for x in handles]

  def move_one(self) -> int | None:
    if self._successor is None:
      crowded = self._placement.full(self._taken(), over=1)
      sites = [k for k, x in self._actors.items() if crowded & {*x.nodes}]
      if sites and time.monotonic() > self._next_move:
        successor = self._starter.request(max(sites), self._taken())
        self._successor = max(sites), successor
      return None
    # The site trains on until its successor has loaded the job.
    index, successor = self._successor
    reason = self._starter.poll(index, successor, self._taken())
    if reason or isinstance(successor.loaded, Exception):
      _LOG.warning('site %d cannot move: %s', index, reason or successor.loaded)
      self._next_move = time.monotonic() + _LONGEST_DELAY
      self._cancel_move()
    if self._successor is None or successor.loaded is None:
      return None
    _LOG.warning('site %d moves to a machine that is idle', index)
    self._successor = None
    self.dismiss(index)
    self._actors[index], self._processes[index] = successor, successor.pids[0]
    return index

  def dismiss(self, site: int) -> None:
    self._cancel_move()  # A lost site needs the idle machine more.
    self._processes.pop(site, None)
    self._actors.pop(site).end()

  def wait(self, reason: str) -> None:
    coming = {k: x for k, x in self._actors.items() if x.loaded is None}
    # A site without an actor was dismissed, or has no restart left.
    if not (coming or self._due) and len(self._actors) < self._workers:
      raise connection.LostError(f'no further site will come, but {reason}')
    self._waiting = self._waiting or connection.Waiting(self._ray)
    unplaced = [index for index, x in coming.items() if not x.nodes]
    if any(coming[x].excluded for x in unplaced):
      reason += f'; the sites {unplaced} wait for machines of their own'
    self._waiting.note(reason, [self._placement.resources[x] for x in unplaced])
    time.sleep(0.1)

  def close(self) -> None:
    for index in list(self._actors):
      self.dismiss(index)

  def _request(self, site: int) -> None:
    # The delay doubles with each loss in a row, so the restarts outlast a fault of minutes.
    delay = min(2 ** (self.losses[site] - 1) - 1, _LONGEST_DELAY)
    self._due[site] = time.monotonic() + delay
    if not delay:
      self._start(site)

  def _taken(self) -> list[str]:
    return [node for actor in self._actors.values() for node in actor.nodes]

  def _start(self, index: int) -> None:
    self._due.pop(index, None)
    self._actors[index] = self._starter.request(index, self._taken())

  def _cancel_move(self) -> None:
    if self._successor is not None:
      self._successor[1].end()
    self._successor = None


def _deliver(handle: Any, *args: Any) -> None:
  """Puts a message into a site's inbox, even while the site computes. It does not wait."""
  handle.mail.options(concurrency_group='aside').remote('deliver', *args)


def _of_site(results: Sequence[Any]) -> Any:
  """Returns the result of a site, from those of its processes, which agree on their steps."""
  first = next((x for x in results if isinstance(x, Failure)), results[0])
  if not isinstance(first, Report):
    return first
  return first._replace(
    sent=sum(x.sent for x in results), received=sum(x.received for x in results)
  )

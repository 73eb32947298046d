"""Sites as Ray actors. Payloads go from actor to actor, and never through the driver.

While a call runs, the driver polls a heartbeat of each site. A site is lost if its
actor dies, its heartbeat times out, or it makes no progress without waiting for a
peer. The driver then kills it, requests a new actor, and aborts the quorum.
"""

from __future__ import annotations

import collections
import dataclasses
import functools
import logging
import math
import os
import socket
import time
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import jax

from jax_dsgd.actors._shared import connection
from jax_dsgd.actors._sites import roster
from jax_dsgd.actors._sites.learner import Learner
from jax_dsgd.actors._sites.site import Deliver, Identity, Site

_LOG = logging.getLogger('jax_dsgd.actors')
_HEARTBEAT = 0.5  # seconds
_COMPILE_EVENTS = '/jax/core/compile/'


class _Status(NamedTuple):
  """The answer to a heartbeat."""

  progress: int
  is_compiling: bool
  awaited: frozenset[int]


class _Host:
  """An actor. Its inbox and its status are served by a second thread."""

  def __init__(self, index: int):
    self._site = Site(index)
    self._compilations = 0  # that have begun and not ended

  def load(
    self, source: roster.Source, shards: int, options: Mapping[str, Any]
  ) -> Identity:
    """Builds the learner, with the driver's JAX options."""
    connection.take_over(options)
    jax.config.update('jax_num_cpu_devices', shards)
    devices = jax.local_devices()
    if jax.process_count() > 1 or len(devices) < shards:
      raise ValueError(
        f'a site must be one process with {shards} devices, got {len(devices)} devices in each '
        f'of {jax.process_count()}: a slice of several hosts cannot be a site'
      )
    count = self._count_compilation
    jax.monitoring.register_scalar_listener(functools.partial(count, 1))
    jax.monitoring.register_event_duration_secs_listener(
      functools.partial(count, -1)
    )
    return self._site.load(source(), devices[:shards], {})

  def call(self, name: str, *args: Any) -> Any:
    """Calls a method of the site."""
    return getattr(self._site, name)(*args)

  def mail(self, name: str, *args: Any) -> None:
    """Calls a method of the inbox."""
    getattr(self._site.inbox, name)(*args)

  def where(self) -> tuple[int, str]:
    """Returns the process and its machine."""
    return os.getpid(), socket.gethostname()

  def status(self) -> _Status:
    """Answers a heartbeat."""
    site = self._site
    progress = site.progress + site.inbox.arrivals
    return _Status(progress, self._compilations > 0, site.inbox.awaited)

  def _count_compilation(
    self, change: int, event: str, *_: Any, **__: Any
  ) -> None:
    if event.startswith(_COMPILE_EVENTS):
      self._compilations += change
      self._site.progress += 1


def _mail(handle: Any, name: str, *args: Any) -> None:
  """Calls a method of a site's inbox, even while the site computes. It does not wait."""
  handle.mail.options(concurrency_group='aside').remote(name, *args)


@dataclasses.dataclass
class _Actor:
  """The driver's record of one process. Times are those of `time.monotonic`."""

  handle: Any
  where: Any  # The reference to its first answer; None once that has come
  loading: Any
  loaded: Identity | Exception | None = None
  heartbeat: Any = None  # The reference to a status that has not come yet
  status: _Status = _Status(0, False, frozenset())
  heard: float = math.inf  # when it last answered a heartbeat
  progressed: float = math.inf  # when it last showed progress


class RayLauncher(connection.Connection):
  """Starts sites as actors on a Ray cluster."""

  def sites(
    self, source: roster.Source, learner: Learner, shards: Sequence[int]
  ) -> roster.Roster:
    """Connects, and requests one actor per site."""
    self._kill_all()
    resources = self._connect(shards)
    return Actors(
      self._ray,
      source,
      list(map(connection.devices, shards, resources)),
      resources,
      timeout=self._timeout,
      restarts=self._most_restarts,
      processes=self.processes,
    )


class Actors(roster.Roster):
  """One actor per site. A lost one is requested again, and waits for a machine."""

  grace = 10.0

  def __init__(
    self,
    ray: Any,
    source: roster.Source,
    shards: Sequence[int],
    resources: Sequence[Mapping[str, float]],
    *,
    timeout: float,
    restarts: int,
    processes: dict[int, int],
  ):
    self._ray = ray
    self._source = source
    self._shards = shards
    self._resources = resources
    self._timeout = timeout
    self._restarts = dict.fromkeys(range(len(shards)), restarts)  # those left
    self._processes = processes
    self._waiting: connection.Waiting | None = None
    self._actors = {index: self._start(index) for index in self._restarts}

  def ready(self) -> Mapping[int, Identity | Exception]:
    for index, actor in list(self._actors.items()):
      if actor.loaded is None:
        self._check_loading(index, actor)
    loaded = {index: actor.loaded for index, actor in self._actors.items()}
    return {index: x for index, x in loaded.items() if x is not None}

  def call(
    self, name: str, arguments: Mapping[int, Sequence[Any]], quorum_id: int
  ) -> dict[int, Any]:
    start = time.monotonic()
    actors = {index: self._actors[index] for index in arguments}
    running = {}
    for index, actor in actors.items():
      running[actor.handle.call.remote(name, *arguments[index])] = index
      actor.heard = actor.progressed = start
      actor.status = actor.status._replace(awaited=frozenset())
    # Training ends a wait for sites, so the next one is timed anew.
    self._waiting = None if name == 'advance' else self._waiting

    results = {}
    while running:
      done, _ = self._ray.wait(
        [*running], timeout=_HEARTBEAT, fetch_local=False
      )
      lost = {}
      for ref in done:
        index = running.pop(ref)
        actors[index].progressed = time.monotonic()
        try:
          results[index] = self._get(ref)
        except _DiedError:
          lost[index] = 'died'
        except jax.errors.JaxRuntimeError as error:  # Such as a failed GPU
          lost[index] = f'failed with {" ".join(str(error).split())[:200]!r}'
      if not done:
        # No site has finished within a heartbeat: look for hung ones.
        lost = self._hung(actors, set(running.values()), name, start)
      for index, reason in lost.items():
        # Abort. The survivors stop waiting for the lost site, and still report.
        self._restart(index, reason)
        results.pop(index, None)
        del actors[index]
        running = {ref: x for ref, x in running.items() if x != index}
        for actor in actors.values():
          _mail(actor.handle, 'abort', quorum_id)
    return results

  def address(self, site: int) -> Deliver:
    return functools.partial(_mail, self._actors[site].handle, 'deliver')

  def dismiss(self, site: int) -> None:
    self._processes.pop(site, None)
    self._ray.kill(self._actors.pop(site).handle)

  def wait(self, reason: str) -> None:
    coming = {k: x for k, x in self._actors.items() if x.loaded is None}
    # A site without an actor was dismissed, or has no restart left.
    if not coming and len(self._actors) < len(self._restarts):
      raise connection.LostError(f'no further site will come, but {reason}')
    self._waiting = self._waiting or connection.Waiting(self._ray)
    pending = [self._resources[k] for k, x in coming.items() if x.where]
    self._waiting.note(reason, pending)
    time.sleep(0.1)

  def close(self) -> None:
    for index in list(self._actors):
      self.dismiss(index)

  def _start(self, index: int) -> _Actor:
    options = connection.actor_options(self._resources[index])
    # Only results that the driver needs come from a site: small ones may go inline.
    del options['runtime_env']['env_vars']['RAY_max_direct_call_object_size']
    # A heartbeat must not wait behind the download of an earlier call.
    options['allow_out_of_order_execution'] = True
    remote = self._ray.remote(concurrency_groups={'aside': 1}, **options)
    handle = remote(_Host).remote(index)
    return _Actor(
      handle,
      where=handle.where.options(concurrency_group='aside').remote(),
      loading=handle.load.remote(
        self._source, self._shards[index], connection.jax_options()
      ),
    )

  def _restart(self, index: int, reason: str) -> None:
    """Kills a lost site, and requests a new actor if it has restarts left."""
    self.dismiss(index)
    self.restarted += 1
    if not self._restarts[index]:
      _LOG.warning('site %d %s, and has no restart left', index, reason)
      return
    _LOG.warning('site %d %s, and is restarted', index, reason)
    self._restarts[index] -= 1
    self._actors[index] = self._start(index)

  def _check_loading(self, index: int, actor: _Actor) -> None:
    """Polls an actor that is starting, and sets `loaded` once it is ready or has failed."""
    try:
      if actor.where and self._is_ready(actor.where):
        # It has a machine now. Waiting for one has no timeout, but loading has.
        self._processes[index], machine = self._get(actor.where)
        _LOG.info(
          'site %d is process %d on %s', index, self._processes[index], machine
        )
        actor.where = None
        actor.heard = time.monotonic()
      if not actor.where and self._is_ready(actor.loading):
        actor.loaded = self._get(actor.loading)
      elif time.monotonic() > actor.heard + connection.PREPARATION:
        self._restart(index, 'did not load the job')
    except _DiedError:
      self._restart(index, 'died')
    except Exception as error:  # Whatever the user's code has raised there
      text = ' '.join(str(error).split())
      actor.loaded = ValueError(f'on site {index}: {text or repr(error)}')
      actor.loaded.__cause__ = error

  def _hung(
    self,
    actors: Mapping[int, _Actor],
    running: set[int],
    name: str,
    start: float,
  ) -> dict[int, str]:
    """Polls the heartbeats, and returns the sites that block a call, with the reasons."""
    now = time.monotonic()
    # Evaluations and downloads show no progress.
    limit = self._timeout + connection.PREPARATION * (name != 'advance')
    timeout = f'within the timeout of {self._timeout:g} s'
    hung = {}
    for index, actor in actors.items():
      try:
        self._listen(actor, may_compile=now < start + connection.PREPARATION)
      except _DiedError:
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
    if awaited and not hung and stalled > limit + 4 * _HEARTBEAT:
      hung[awaited.most_common(1)[0][0]] = f'did not reach its peers {timeout}'
    return hung

  def _listen(self, actor: _Actor, *, may_compile: bool) -> None:
    """Reads the answer to a heartbeat, and sends the next. Compiling is progress."""
    if actor.heartbeat and self._is_ready(actor.heartbeat):
      status = self._get(actor.heartbeat)
      actor.heard = time.monotonic()
      is_compiling = status.is_compiling and may_compile
      if is_compiling or status.progress != actor.status.progress:
        actor.progressed = actor.heard
      actor.status = status
      actor.heartbeat = None
    if actor.heartbeat is None:
      status = actor.handle.status.options(concurrency_group='aside')
      actor.heartbeat = status.remote()

  def _is_ready(self, ref: Any) -> bool:
    return bool(self._ray.wait([ref], timeout=0)[0])

  def _get(self, ref: Any) -> Any:
    """Returns a value, or raises what the site raised."""
    errors = self._ray.exceptions
    try:
      return self._ray.get(ref, timeout=connection.PREPARATION)
    except errors.RayTaskError as error:
      raise error.cause from error
    except errors.RayError:
      raise _DiedError from None


class _DiedError(Exception):
  """An actor, or the node with its result, is gone."""

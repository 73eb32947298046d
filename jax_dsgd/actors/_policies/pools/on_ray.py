"""A pool of Ray actors, which restarts those that die or hang."""

from __future__ import annotations

import dataclasses
import itertools
import logging
import math
import time
from collections.abc import Callable, Hashable, Mapping, Sequence
from typing import Any, NamedTuple

import jax

from jax_dsgd.actors._policies.pools import host
from jax_dsgd.actors._policies.pools.pool import (
  SERVER,
  Change,
  Order,
  Pool,
  Ref,
  Result,
)
from jax_dsgd.actors._policies.programs.program import Program
from jax_dsgd.actors._shared import connection, jobs

_LOG = logging.getLogger('jax_dsgd.actors')


class _SilentError(Exception):
  """An actor died or timed out."""


class _Call(NamedTuple):
  refs: list[Ref]  # The first is small, and tells that the call has ended.
  seconds: float  # that it may take
  ticket: int = -1


@dataclasses.dataclass
class _Actor:
  """The driver's record of one process."""

  handle: Any
  calls: list[_Call] = dataclasses.field(default_factory=list)  # unanswered
  since: float = 0.0  # when the oldest of them could start
  compiled: set[Hashable] = dataclasses.field(default_factory=set)
  order: Order | None = None  # of the newest call, if its result is wanted
  is_joining: bool = False
  process: int = 0
  placed: Ref = None  # ready once Ray has found a machine for it


class RayPool(connection.Connection, Pool):
  """One Ray actor per worker, and one for the server."""

  _actors: dict[int, _Actor]
  _resources: Mapping[str, float] = {}  # of each worker in `_actors`
  _tickets = itertools.count()
  _origin: float | None = None  # of the clock

  def load(self, source: jobs.Source, program: Program) -> None:
    """Connects, starts the actors that are missing, and gives all of them the job."""
    if isinstance(self._wanted, Sequence):
      raise ValueError('resources must be one dict under a policy, got a list')
    workers = program.job.workers
    resources = self._connect([1] * workers)[0]
    self._waiting = connection.Waiting(self._ray)
    if resources != self._resources:
      self._kill_all()
    self._resources = resources
    self._program = program
    self._restarts = dict.fromkeys(range(SERVER, workers), 0)
    self._warm_ups: Sequence[Order] = ()
    self._changes: list[Result | Change] = []
    self._origin = None
    self.restarted = 0

    # Only the server gets the parameters.
    self._for_server = self._for_workers = self.put(source)
    if isinstance(source, jobs.Job):
      shapes = jax.eval_shape(lambda x: x, source.params)
      self._for_workers = self.put(dataclasses.replace(source, params=shapes))
    for index in self._restarts:
      self._join(index, self._actors.get(index))
    while any(self._actors[index].is_joining for index in self._restarts):
      self.wait(math.inf)

  def warm_up(self, orders: Sequence[Order]) -> list[Result]:
    """Compiles and times some tasks, as a restarted worker will again."""
    self._warm_ups = orders
    results: dict[Hashable, Result] = {}
    while missing := [x for x in orders if x.task not in results]:
      for order in missing:
        if not self._actors[order.task.worker].calls:
          self.submit(order, 0.0)
      events = self.wait(math.inf)
      results |= {x.task: x for x in events if isinstance(x, Result)}
    return [results[order.task] for order in orders]

  def call(
    self, name: str, *args: Any, outputs: int = 1, actor: int = SERVER
  ) -> Any:
    """Runs a function of the program; on the server if that worker is lost."""
    while True:
      if self._actors[actor].is_joining:
        actor = SERVER
      record = self._actors[actor]
      done, *refs = self._remote(
        actor, 'call', (name, outputs, *args), outputs=1 + outputs
      )
      is_new = (
        self._origin is None or actor == SERVER and name not in record.compiled
      )
      try:
        self._fetch(done, self._timeout + is_new * connection.PREPARATION)
      except _SilentError as reason:
        self._restart(actor, reason)
        continue
      record.compiled.add(name)
      return refs[0] if outputs == 1 else refs

  def evaluate(self, model: Any) -> Callable[[bool], dict[str, float] | None]:
    """Starts an evaluation in the second thread of the server."""
    if self._actors[SERVER].is_joining:
      self.call('model', model)  # Waits until it has its program.
    server = self._actors[SERVER]
    _, ref = self._remote(
      SERVER, 'call', ('evaluate', 1, model), outputs=2, aside=True
    )

    def result(block: bool) -> dict[str, float] | None:
      if not (block or self._ray.wait([ref], timeout=0)[0]):
        return None
      try:
        return self._fetch(ref, self._timeout + connection.PREPARATION)
      except _SilentError as reason:
        if server is self._actors[SERVER]:
          self._restart(SERVER, reason)
        return self.evaluate(model)(True)

    return result

  def submit(self, order: Order, seconds: float) -> None:
    """Starts a task, and stretches it to at least so many seconds."""
    actor = self._actors[order.task.worker]
    if not actor.is_joining:  # Otherwise the next `wait` reports it as lost.
      self._work(order, seconds)
      actor.order = order

  def stop(self, worker: int, steps: int) -> None:
    """Ends a task once it has done some steps; 0 cancels it."""
    actor = self._actors[worker]
    if actor.order is not None:
      self._remote(worker, 'stop', (actor.calls[-1].ticket, steps), aside=True)
    if not steps:
      actor.order = None

  def wait(self, deadline: float) -> list[Result | Change]:
    """Waits for answers until a deadline, but at most a quarter of a second."""
    busy = {i: self._actors[i] for i in self._restarts if self._actors[i].calls}
    if self._changes:
      busy = {}
    elif not busy and deadline == math.inf:
      raise ValueError(f'deadlock at {self.now():g} s: no worker computes')
    oldest = [actor.calls[0].refs[0] for actor in busy.values()]
    seconds = min(max(deadline - self.now(), 0), 0.25)
    ready = []
    if oldest:
      self._ray.wait(oldest, timeout=seconds)
      ready, _ = self._ray.wait(oldest, num_returns=len(oldest), timeout=0)
    elif not self._changes:
      time.sleep(seconds)

    self._note_pending()
    for index, actor in busy.items():
      call = actor.calls[0]
      is_ready = call.refs[0] in ready
      if is_ready or time.monotonic() > actor.since + call.seconds:
        try:
          self._answer(
            index, self._fetch(call.refs[0], None if is_ready else 0)
          )
        except _SilentError as reason:
          self._restart(index, reason)
    events = self._changes
    self._changes = []
    return events

  def now(self) -> float:
    """Returns the seconds of the run."""
    return time.monotonic() - (self._origin or 0.0)

  def start_clock(self, seconds: float) -> None:
    """Sets the time, once everything is compiled."""
    self._origin = time.monotonic() - seconds

  def get(self, tree: Any) -> Any:
    """Returns a tree with values in place of references."""
    return jax.tree.map(
      lambda x: (
        self._fetch(x, None) if isinstance(x, self._ray.ObjectRef) else x
      ),
      tree,
    )

  def put(self, value: Any) -> Ref:
    """Returns a reference to a value."""
    return self._ray.put(value)

  def _note_pending(self) -> None:
    """Logs the actors that have no machine yet, and stops their timeouts."""
    pending = [x for x in self._actors.values() if x.placed is not None]
    for actor in pending:
      actor.since = time.monotonic()
      if self._ray.wait([actor.placed], timeout=0)[0]:
        actor.placed = None
    if pending:
      self._waiting.note('some workers have no machine', [self._resources])
    else:
      self._waiting = connection.Waiting(self._ray)

  def _answer(self, index: int, value: Any) -> None:
    """Handles the answer to the oldest call of an actor."""
    actor = self._actors[index]
    call = actor.calls.pop(0)
    actor.since = time.monotonic()
    if not actor.process:
      actor.process = value[0]
      _LOG.info('%s is process %d on %s', _name(index), *value)
    if actor.calls:
      return
    self.processes[index] = actor.process
    if actor.is_joining and index != SERVER:
      self._changes.append(Change(index, is_up=True))
      if self._restarts[index]:
        _LOG.warning('worker %d has rejoined', index)
    elif actor.order is not None:
      self._changes.append(Result(actor.order.task, value, call.refs[1:]))
    actor.is_joining = False
    actor.order = None

  def _restart(self, index: int, reason: Exception) -> None:
    old = self._actors.pop(index)
    self.processes.pop(index, None)
    self._ray.kill(old.handle)
    if self._restarts[index] == self._most_restarts:
      raise connection.LostError(
        f'{_name(index)} {reason}, after {self._most_restarts} restarts'
      )
    _LOG.warning('%s %s, and is restarted', _name(index), reason)
    self._restarts[index] += 1
    self.restarted += 1
    if index != SERVER and not old.is_joining:
      self._changes.append(Change(index, is_up=False))
    self._join(index, None)

  def _join(self, index: int, old: _Actor | None) -> None:
    """Lets a process load the job and compile, before it gets any task."""
    if old is None:
      options = connection.actor_options(
        {} if index == SERVER else self._resources
      )
      remote = self._ray.remote(concurrency_groups={'aside': 1}, **options)
      handle = remote(host.Host).remote()
    else:
      self.stop(index, 0)
      handle = old.handle
    actor = _Actor(handle, since=time.monotonic(), is_joining=True)
    actor.placed = handle.__ray_ready__.remote()
    self._actors[index] = actor
    source = self._for_server if index == SERVER else self._for_workers
    refs = self._remote(index, 'load', (source, connection.jax_options()))
    actor.calls.append(_Call(refs, self._timeout + connection.PREPARATION))
    for order in self._warm_ups:
      if order.task.worker == index:
        self._work(order, 0.0)

  def _work(self, order: Order, seconds: float) -> None:
    worker = order.task.worker
    actor = self._actors[worker]
    ticket = next(self._tickets)
    refs = self._remote(
      worker, 'work', (ticket, order, seconds), outputs=1 + order.outputs
    )
    if not actor.calls:
      actor.since = time.monotonic()
    shape = self._program.shape_of(order.task)
    seconds += self._timeout + connection.PREPARATION * (
      shape not in actor.compiled
    )
    actor.calls.append(_Call(refs, seconds, ticket))
    actor.compiled.add(shape)

  def _remote(
    self,
    index: int,
    name: str,
    args: tuple[Any, ...],
    *,
    outputs: int = 1,
    aside: bool = False,
  ) -> list[Ref]:
    """Calls a method of `host.Host`."""
    values, structure = jax.tree.flatten(args)
    method = self._actors[index].handle.run.options(
      num_returns=outputs, concurrency_group='aside' if aside else None
    )
    refs = method.remote(name, structure, *values)
    return [refs] if outputs == 1 else refs

  def _fetch(self, ref: Ref, seconds: float | None) -> Any:
    """Returns a value, or raises what the program raised."""
    errors = self._ray.exceptions
    try:
      return self._ray.get(ref, timeout=seconds)
    except errors.GetTimeoutError:
      raise _SilentError(
        f'did not answer within the timeout of {self._timeout:g} s'
      ) from None
    except (errors.RayTaskError, errors.ObjectLostError) as error:
      cause = getattr(error, 'cause', error)
      if isinstance(cause, errors.ObjectLostError):
        raise connection.LostError(
          'a node was lost with the state on it'
        ) from error
      raise cause from error
    except (errors.RayActorError, errors.OutOfMemoryError):
      raise _SilentError('died') from None


def _name(index: int) -> str:
  return 'the server' if index == SERVER else f'worker {index}'

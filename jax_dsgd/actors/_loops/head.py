"""The head of users' own loops: the driver of sites that call it, and that it cannot start."""

from __future__ import annotations

import contextlib
import dataclasses
import logging
import math
import pickle
import time
import uuid
import weakref
from collections.abc import Callable, Mapping, Sequence
from concurrent import futures
from typing import Any

from jax_dsgd import checkpoint
from jax_dsgd._internal import checks, paths
from jax_dsgd.actors._loops import line
from jax_dsgd.actors._loops.loop import LeftError
from jax_dsgd.actors._shared import connection
from jax_dsgd.actors._sites import ray_sites, remote, transfers
from jax_dsgd.actors._sites.driver import Sites
from jax_dsgd.actors._sites.site import Failure

_LOG = logging.getLogger('jax_dsgd.actors')


def serve_sites(
  address: str,
  workdir: str,
  *,
  timeout: float = 120.0,
  min_sites: int | None = None,
  checkpoint_every: int = 1000,
  whole_state: bool | None = None,
  should_stop: Callable[[], object] = bool,
) -> bool:
  """Runs the head of `runtime.across_sites`, and returns whether the run has ended.

  Args:
    address: the `HOST:PORT` at which it listens.
    workdir: the folder for the checkpoints. A run resumes from it.
    timeout: the seconds after which a site that is silent, or stuck in a step, is dropped.
    min_sites: see `train_across_sites`.
    checkpoint_every: the steps between checkpoints. One also begins every 15 minutes.
    whole_state: see `train_across_sites`.
    should_stop: is asked between exchanges. If it is true, the head saves and the sites wait.

  Raises:
    ValueError: an address that is taken, or sites that differ at the start. An error on all
      sites is raised too, after the last step before it is saved.
  """
  checks.number('timeout', timeout, above=0)
  every = checks.integer('checkpoint_every', checkpoint_every)
  with contextlib.ExitStack() as stack:
    folder = paths.absolute(workdir) / 'checkpoints'
    saved = stack.enter_context(checkpoint.Checkpoints(folder))
    hub = stack.enter_context(line.listening(address))
    stack.enter_context(contextlib.suppress(_StoppedError))
    callers = _Callers(hub, timeout, should_stop)
    stack.push(callers.end_all)
    _LOG.info('the head listens at %s', address)
    learner = callers.first_learner()
    sites = Sites(lambda: learner, callers, min_sites=min_sites)
    step = stack.enter_context(sites).start(saved, whole_state=whole_state)
    checks.integer('the steps of the loop', learner.steps, at_least=step)
    try:
      while step < learner.steps:
        stop = min(step - step % every + every, learner.steps)
        step = sites.advance(stop, should_stop=should_stop)
        sites.losses.clear()
        if step < learner.steps:
          sites.checkpoint(wait=step < stop)
        if step < stop:
          raise _StoppedError
      sites.finish()
    except LeftError:
      _LOG.info('all sites have left; step %s is saved', saved.latest_step())
    saved.latest_step()  # Sites end only once it is written.
    for index in callers.ready().keys() - {*sites.members}:
      callers.refuse(index, ValueError('the run has ended without this site'))
    callers.call('finish', dict.fromkeys(sites.members, ()), 0)
    return True
  return False


class _StoppedError(connection.LostError):
  """The head was asked to stop."""


@dataclasses.dataclass(kw_only=True)
class _Caller(remote.Remote):
  """A site that has called. Its one handle is the name of its line, and answers are futures."""

  head: line.Line
  learner: bytes
  since: float = dataclasses.field(default_factory=time.monotonic)
  asked: dict[Any, futures.Future[Any]] = dataclasses.field(
    default_factory=dict
  )

  def ask(self, handle: Any, name: str, *args: Any) -> Any:
    number, future = (handle, uuid.uuid4()), futures.Future()
    self.asked[number] = future
    self.head.send(handle, number, name, *args)
    if self.is_dismissed:
      self.answer(number, remote.DiedError())
    return future

  def answer(self, number: Any, value: Any) -> None:
    """Completes a future."""
    if future := self.asked.pop(number, None):
      future.set_result(value)

  def done(
    self, refs: Sequence[Any], timeout: float, fetches: bool = False
  ) -> list[Any]:
    return [*futures.wait(refs, timeout, futures.FIRST_COMPLETED).done][:1]

  def is_ready(self, refs: Sequence[Any]) -> bool:
    return all(x.done() for x in refs)

  def get(self, refs: Sequence[Any]) -> list[Any]:
    if any(isinstance(x.result(), Exception) for x in refs):
      raise remote.DiedError
    return [x.result() for x in refs]

  def end(self, reason: Any = None) -> None:
    self.is_dismissed = True
    self.head.close(self.handles[0], reason)
    for number in [*self.asked]:
      self.answer(number, remote.DiedError())

  def endpoint(self, handle: Any, timeout: float) -> transfers.Endpoint:
    call, submit = super().endpoint(handle, timeout)
    # Pieces pass through the head, since sites cannot reach each other.
    return transfers.Endpoint(
      call, lambda *x: (call if x[0] == 'read' else submit)(*x)
    )


class _Callers(ray_sites.Remotes):
  """The roster of the sites that have called, and its own launcher."""

  is_remote = True
  patience = 2.0  # Even a tiny transfer takes five round trips.

  def __init__(
    self, hub: Any, timeout: float, should_stop: Callable[[], object]
  ):
    super().__init__(timeout, restarts=0)
    self.heartbeat = timeout / 20  # Each costs the head four tasks of Ray.
    self._should_stop, self._failure = should_stop, ''
    self._newest: dict[int, _Caller] = {}
    self._by_name = weakref.WeakValueDictionary[str, _Caller]()
    self._line = line.Line(hub, line.HEAD, self._receive)

  def first_learner(self) -> Any:
    """Waits for a site, and returns what it says of its loop."""
    while not self.ready():
      self.wait('no site has called')
    try:
      return pickle.loads(self._newest[min(self._actors)].learner)
    except ImportError as error:
      raise ValueError(
        f'the head needs the module {error.name} for the optimizer and the classes of the '
        'parameters: install it, or start the head in a folder that has it'
      ) from None

  def sites(self, *_: Any, **__: Any) -> _Callers:
    """See `Launcher`."""
    return self

  def end_all(self, kind: Any, error: BaseException | None, _: Any) -> None:
    """Tells the sites that the run has ended, well or with an error, or that they must wait."""
    reason = error and ValueError(f'the head has ended the run: {error}')
    if isinstance(error, OSError | connection.LostError):
      reason = 'was told that the head stops'
    for caller in [*self._by_name.values()]:
      caller.end(reason)
    self._line.end('')

  def ready(self) -> Mapping[int, Any]:
    for index, caller in [*self._newest.items()]:
      if index not in self._actors and not caller.is_dismissed:
        _LOG.info('site %d has called', index)
        self._actors[index] = caller
    return {index: x.loaded for index, x in self._actors.items()}

  def call(
    self, name: str, arguments: Mapping[int, Sequence[Any]], quorum_id: int
  ) -> dict[int, Any]:
    """Also drops the sites with other arguments, and aborts the exchange that has used these."""
    results = super().call(name, arguments, quorum_id)
    found = {
      k: x
      for k, x in results.items()
      if name == 'advance' and not isinstance(x, Failure)
    }
    odd = self._odd({index: inputs for index, (_, inputs, _) in found.items()})
    for index, (report, _, before) in found.items():
      results[index] = report._replace(committable=before) if odd else report
    for index, text in odd.items():
      _LOG.warning('%s', text)
      self.refuse(index, ValueError(text))
      del results[index]
    return results

  def address(self, site: int) -> list[Any]:
    return self._actors[site].handles

  def restart(self, site: int, reason: str) -> None:
    _LOG.warning('site %d %s', site, reason)
    self.refuse(site, reason)

  def refuse(self, site: int, reason: Any) -> None:
    caller: Any = self._actors.pop(site)
    caller.end(reason)
    for other in self._actors.values():
      self._line.send(other.handles[0], None, 'gone', caller.handles[0])

  def wait(self, reason: str) -> None:
    if self._failure or self._should_stop():
      raise (
        connection.LostError(self._failure) if self._failure else _StoppedError
      )
    self._waiting = self._waiting or connection.Waiting(None)
    self._waiting.note(reason, [])
    time.sleep(0.1)

  def close(self) -> None:
    """Leaves the sites to `end_all`, which knows the reason."""

  def _receive(self, number: Any, kind: str, *args: Any) -> None:
    if kind == 'answer' and (caller := self._by_name.get(number[0])):
      caller.answer(number, *args)
    elif kind == 'end':
      self._failure = 'the Ray node of the head has failed'
    elif kind == 'hello':
      name, index, learner, identity = args
      if old := self._newest.get(index):
        old.end(ValueError(f'another process has joined as site {index}'))
      caller = _Caller(
        None, [name], loaded=identity, head=self._line, learner=learner
      )
      self._newest[index] = self._by_name[name] = caller

  def _odd(self, inputs: Mapping[int, Mapping[Any, float]]) -> dict[int, str]:
    """Returns the sites whose arguments differ from those of the majority, or of the oldest."""
    callers: Any = self._actors
    odd = {}
    for key in sorted({key for x in inputs.values() for key in x}):
      values = {
        k: x[key] for k, x in inputs.items() if key in x and k not in odd
      }
      others = {
        k: [
          j for j, y in values.items() if not math.isclose(x, y, rel_tol=1e-5)
        ]
        for k, x in values.items()
      }
      ranks = {k: (len(x), callers[k].since) for k, x in others.items()}
      right = min(ranks, key=ranks.__getitem__, default=-1)
      for index in others.get(right, ()):
        odd[index] = (
          f'the {key[1]} on site {index} must equal that on site {right}, but differs at step '
          f"{key[0]}: derive it from the loop's index, or let the step return it"
        )
    return odd

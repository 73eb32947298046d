"""A user's loop on one site. The site runs in a thread, and the two take turns."""

from __future__ import annotations

import contextlib
import hashlib
import itertools
import logging
import queue
import threading
import time
from collections.abc import Callable, Iterator
from concurrent import futures
from typing import Any

import jax
import numpy as np

from jax_dsgd._internal import leaves
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.actors._loops import checksums, line, loop_site
from jax_dsgd.actors._shared.connection import LostError
from jax_dsgd.actors._sites import host, inbox, stepper
from jax_dsgd.actors._sites.learner import Row
from jax_dsgd.actors._sites.site import Failure

_LOG = logging.getLogger('jax_dsgd.actors')


class LeftError(Exception):
  """The user's loop has ended before its last step."""


class Loop:
  """Passes the calls of a wrapped step to a `LoopSite`, and joins again whenever that is dropped.

  Attributes:
    site: its index.
    call: the `SiteCall` that is waiting for its results.
    first_params: those of the first call, on the host.
  """

  def __init__(self, address: str, site: int):
    line.checked(address, is_head=False)
    if jax.process_count() > 1:
      raise ValueError('across_sites: a site must be one process, got several')
    self.site, self._address = site, address
    self.call: Any = None
    self._step, self._stop, self._may_call = 0, None, False
    self._to_user: queue.Queue[Any] = queue.Queue()
    self._to_site: queue.Queue[Any] = queue.Queue()
    self._handed: Row = {}  # the last results, as the user has them
    self._last: tuple[Row, PyTree] | None = (
      None  # the last row, and its mean offsets
    )
    self._line: Any = None
    self._is_over = self._has_left = self._is_users_turn = False

  # In the user's thread

  def steps(self, stop: int) -> Iterator[int]:
    """See `Workers.steps`."""
    if self._stop is not None:
      raise ValueError(
        'steps: across sites, a program must have one loop, got a second'
      )
    self._stop = stop
    try:
      while self._step < stop:
        self._may_call = True
        yield self._step
        if self._may_call:
          raise ValueError(
            'steps: across sites, each iteration must call the wrapped step'
          )
    finally:
      self._may_call, self._has_left = False, True
      if self.call is not None and not self._is_over:
        self._to_site.put(None)  # If all sites leave, the head saves this step.
        with contextlib.suppress(Exception):
          self._wait()

  def take_step(self, call: Any) -> Any:
    """Returns the results of a call once its step is committed, or those of the run's last step."""
    if not self._may_call:
      raise ValueError(
        'wrap_step: across sites, call the step once in each iteration of workers.steps(...)'
      )
    if self.call is None:
      self._begin(call)
    elif (call.shapes, call.is_global) != self._kind:
      raise ValueError(
        "wrap_step: across sites, the results' shapes and the use of place_local must not change"
      )
    else:
      self._to_site.put(call)
    self._may_call = False
    row, step = self._wait()
    if (
      not step
    ):  # The head has no checkpoint, so carried values return to their start.
      keys = {id(x): k for k, x in self._handed['batch_stats'].items()}
      found = {i: keys.get(id(x)) for i, x in enumerate(call.call.arrays)}
      start = {
        k: self._first[i] for i, k in found.items() if k and i in self._first
      }
      row = row | {
        'batch_stats': self._handed['batch_stats'] | jax.device_put(start)
      }
    results, self._handed = call.finish(row)
    self._step = step
    return results

  def mean(self, offsets: PyTree) -> PyTree:
    """Returns the mean of the offsets of the members that have computed this step."""
    if self._last is not None or self._line is None:
      return self._last[1] if self._last else offsets
    own = jax.device_get(offsets)
    digests = [
      hashlib.sha256(np.ravel(x)).digest() for x in jax.tree.leaves(own)
    ]
    if all(x == digests for x in self._gathered(digests, True)):
      return offsets
    return jax.tree.map(lambda *x: sum(x) / len(x), *self._gathered(own, False))

  def _wait(self) -> tuple[Row, int]:
    """Runs what the site asks for, until it hands out a row."""
    try:
      while callable(found := self._to_user.get()):
        found()
      if isinstance(found, BaseException):
        raise found
      return found
    except BaseException:
      self._is_over = True
      if self._line is not None:
        self._line.end(LeftError())
      raise

  def _begin(self, call: Any) -> None:
    self.call, self._kind = call, (call.shapes, call.is_global)
    self.first_params = jax.tree.map(np.array, call.given['params'])
    others = {(x.shape, x.dtype) for x in call.shapes['batch_stats'].values()}
    self._first = {
      i: jax.device_get(x)
      for i, x in enumerate(call.arrays)
      if (x.shape, x.dtype) in others and not call.traces.is_row[i]
    }
    axis = call.workers.axis_name, call.workers.count
    learner = loop_site.Described(
      call.method(),
      call.shapes,
      axis[1],
      axis[0],
      self._stop or 0,
      not call.is_global,
    )
    self._known = {
      'number of sites': str(learner.workers),
      'number of steps': str(learner.steps),
      'use of place_local': str(learner.has_own_data),
      **checksums.of_program('the step', call.traces.whole.closed),
      **checksums.of_method(learner.tx, call.shapes['params'], axis),
    }
    self._seen: list[Any] = []
    self._known |= self._checksums(call)
    # The site's devices are those of its most widely sharded argument.
    found = [getattr(x, 'sharding', None) for x in call.arrays]
    meshes = [x.mesh for x in found if isinstance(x, jax.NamedSharding)]
    devices = max(
      ([*x.devices.flat] for x in meshes),
      key=len,
      default=jax.local_devices()[:1],
    )
    threading.Thread(
      target=self._serve, args=[learner, devices], daemon=True
    ).start()

  def _checksums(self, call: Any) -> dict[str, float]:
    """Returns those of the arguments that come from outside the step, and must be equal."""
    old = {*map(id, jax.tree.leaves((self._handed, self._seen)))}
    self._seen = [x for x in call.call.arrays if isinstance(x, jax.Array)]
    traces, names = call.traces, call.call.arguments.names
    kinds = 'argument {!r}', 'batch {!r}, which is global without place_local,'
    return {
      f'checksum of the {kinds[traces.is_batch[i]].format(names[i])}': checksums.of_array(
        call.arrays[i]
      )
      for i, x in enumerate(call.call.arrays)
      if id(x) not in old and not traces.is_row[i]
      if call.is_global or not traces.is_batch[i]
    }

  def _gathered(self, own: Any, is_first: bool) -> list[Any]:
    """Returns what each partner passes, in the order of the sites. Lost ones are left out."""
    site, tag = self._site, (self._step, next(self._gathers))
    names = {k: x for k, x in site.lines.items() if x in site.partners}
    for name in names.values():
      if name != self._line.name:
        self.send(name, 'gather', (*tag, self._line.name), own)
    self._parcels[(*tag, self._line.name)] = own
    while not self._is_dropped and (
      missing := {
        k
        for k, x in names.items()
        if (*tag, x) not in self._parcels and x not in self._gone
      }
    ):
      if is_first and (ahead := missing & site.inbox.senders):
        time.sleep(1)  # Messages may overtake each other.
        if (*tag, names[min(ahead)]) not in self._parcels:
          raise ValueError(
            f'mean_model: every site must call it at the same steps, but site {min(ahead)} has not'
          )
      time.sleep(0.005)
    keys = [(*tag, x) for x in names.values() if (*tag, x) in self._parcels]
    return [self._parcels.pop(x) for x in keys] or [own]

  # In the site's thread

  def next_call(self, row: Row, step: int) -> tuple[PyTree, dict[str, float]]:
    """Hands out a row, and waits. Returns what the loop has changed in it, and the checksums."""
    if step or self._step:
      self._gathers, self._is_users_turn = itertools.count(), True
      self._to_user.put((row, step))
      call = self._to_site.get()
      self._is_users_turn = False
      if call is None:
        raise LeftError(f'the loop has ended at step {step}')
      self.call = call
    if self._is_dropped:
      raise inbox.AbortedError
    old = leaves.by_name(self._handed)
    passed = leaves.by_name(self.call.passed)
    names = {k for k, x in passed.items() if x is not old.get(k)}
    return leaves.only(self.call.given, names), self._checksums(self.call)

  def end_with(self, row: Row) -> None:
    """Keeps the last row of the run."""
    self._step, self._gathers, self._last = (
      self._stop or 0,
      itertools.count(),
      None,
    )
    self._last = row, self.mean(row['state'].offsets)

  def run(self, function: Callable[[], Any]) -> Any:
    """Calls a function in the user's thread."""
    future = futures.Future()

    def work():
      try:
        future.set_result(function())
      except Exception as error:
        future.set_exception(error)

    self._to_user.put(work)
    return future.result()

  def send(self, name: str, kind: str, *args: Any) -> None:
    """Sends a message that has no answer."""
    self._line.send(name, None, kind, *args)

  def _serve(self, learner: loop_site.Described, devices: list[Any]) -> None:
    programs = {}
    try:
      while isinstance(reason := self._join(learner, devices, programs), str):
        if self._has_left:
          raise LeftError
        _LOG.warning('site %d %s, and joins again', self.site, reason)
      if reason is not None or self._last is None:
        raise reason or LostError('the run has ended without this site')
      self._is_over = True
      self._to_user.put((self._last[0], self._stop))
    except BaseException as error:
      self._to_user.put(error)

  def _join(self, learner: Any, devices: list[Any], programs: Any) -> Any:
    """Serves the head as a new site. Returns None at the end, a text to join again, or an error."""
    self._site = site = loop_site.LoopSite(self)
    self._parcels, self._gone, self._is_dropped = {}, set(), False
    served, calls, errors = host.Host(self.site, site), queue.Queue(), []
    identity = {**site.load(learner, devices, programs), **self._known}
    hello = self.site, line.dumps(learner), identity
    shelf, beats = futures.ThreadPoolExecutor(2), itertools.count()

    def answer(number, kind, *args):
      try:
        value = (
          getattr(served, kind)(*args) if kind != 'call' else site.call(*args)
        )
      except Exception as error:  # One of the devices, or of a transfer
        errors.extend([error] * (kind == 'call'))
        value = RuntimeError(stepper.described(error))
      if isinstance(value, Failure):
        errors.append(value.error)
        is_known = type(value.error).__module__ in ('builtins', __name__)
        text = stepper.described(value.error)
        value = value._replace(
          error=value.error if is_known else RuntimeError(text)
        )
      elif kind == 'status':  # The user's own code may take any time.
        busy = self._line.pieces + next(beats) * self._is_users_turn
        value = value._replace(progress=value.progress + busy)
      if number is not None:
        self._line.send(line.HEAD, number, 'answer', value)

    def receive(number, kind, *args):
      if kind == 'end':
        self._is_dropped = True
        site.inbox.abort(1 << 62)
      if kind in ('call', 'end'):
        calls.put((number, kind, *args))
      elif kind == 'shelf':
        shelf.submit(answer, number, kind, *args)
      elif kind == 'gather':
        self._parcels[args[0]] = args[1]
      elif kind == 'gone':
        self._gone.add(*args)
      else:
        answer(number, kind, *args)

    for attempt in itertools.count():
      with line.connected(self._address, receive) as self._line:
        if self._line is not None:
          self.send(line.HEAD, 'hello', self._line.name, *hello)
          while (message := calls.get())[1] != 'end':
            answer(*message)
          return errors[0] if errors else message[2]
      if self._has_left or self._is_over:
        return LeftError()
      if attempt % 60 == 5:
        _LOG.warning(
          'site %d waits for the head at %s', self.site, self._address
        )
      time.sleep(1)

"""A user's loop on one site. The site runs in a thread, and the two take turns."""

from __future__ import annotations

import contextlib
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
from jax_dsgd.actors._loops import checksums, line, loop_site, session
from jax_dsgd.actors._shared.connection import LostError
from jax_dsgd.actors._sites import inbox
from jax_dsgd.actors._sites.learner import Row

_LOG = logging.getLogger('jax_dsgd.actors')


class LeftError(Exception):
  """The user's loop has ended before its last step."""


class Loop:
  """Passes the calls of a wrapped step to a `LoopSite`, and joins again whenever that is dropped.

  Attributes:
    site: its index.
    call: the `SiteCall` that is waiting for its results.
    first_params: those of the first call, on the host.
    is_users_turn: whether the site waits for the next call.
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
    self._seen: list[Any] = []  # the last call's arguments
    self._last: Row | None = None  # the run's last row
    self._last_mean: PyTree = None
    self._session: Any = None
    self._means = itertools.count()  # the calls of `mean` in this iteration
    self._is_over = self._has_left = self.is_users_turn = False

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
      call.require_unmoved(self.call)
      self._to_site.put(call)
    self._may_call = False
    row, step = self._wait()
    if not step:
      row = row | {'batch_stats': self._first_results(call)}
    results, self._handed = call.finish(row)
    self._step = step
    return results

  def mean(self, offsets: PyTree) -> PyTree:
    """Returns the mean of the offsets of the members that have computed this step."""
    if self._last is not None:
      return self._last_mean
    if self.call is None:
      return offsets
    if self._has_left:
      raise ValueError(
        'mean_model: call it in the loop, since this site has left before the others'
      )
    return self._session.mean(offsets, (self._step, next(self._means)))

  def _first_results(self, call: Any) -> dict[str, Any]:
    """Returns the first call's carried values, for a run that restarts without a checkpoint."""
    last = self._handed['batch_stats']
    names = {id(x): name for name, x in last.items()}
    found = {
      names.get(id(call.call.arrays[i])): x for i, x in self._first.items()
    }
    return jax.device_put(
      {name: found.get(name, x) for name, x in last.items()}
    )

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
      if self._session and self._session.line:
        self._session.line.end(LeftError())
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
      call.method(), call.shapes, *axis, self._stop or 0, not call.is_global
    )
    self._known = {
      'number of sites': str(learner.workers),
      'number of steps': str(learner.steps),
      'use of place_local': str(learner.has_own_data),
      **checksums.of_program('the step', call.traces.whole.closed),
      **checksums.of_method(learner.tx, call.shapes['params'], axis),
      **self._checksums(call),
    }
    # The site's devices are those of its most widely sharded argument.
    found = [getattr(x, 'sharding', None) for x in call.arrays]
    meshes: Any = [x.mesh for x in found if isinstance(x, jax.NamedSharding)]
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
    found = {}
    for i, name in enumerate(call.call.arguments.names):
      is_batch = call.traces.is_batch[i]
      is_own = call.traces.is_row[i] or is_batch and not call.is_global
      if not (is_own or id(call.call.arrays[i]) in old):
        hint = ', which is global without place_local,' * is_batch
        text = f'checksum of the argument {name!r}{hint}'
        found[text] = checksums.of_array(call.arrays[i])
    return found

  # In the site's thread

  def next_call(self, row: Row, step: int) -> tuple[PyTree, dict[str, float]]:
    """Hands out a row, and waits. Returns what the loop has changed in it, and the checksums."""
    if step or self._step:
      self._means, self.is_users_turn = itertools.count(), True
      self._to_user.put((row, step))
      call = self._to_site.get()
      self.is_users_turn = False
      if call is None:
        raise LeftError(f'the loop has ended at step {step}')
      self.call = call
    if self._session.is_dropped:
      raise inbox.AbortedError
    old = leaves.by_name(self._handed)
    passed = leaves.by_name(self.call.passed)
    names = {k for k, x in passed.items() if x is not old.get(k)}
    return leaves.only(self.call.given, names), self._checksums(self.call)

  def end_with(self, row: Row) -> None:
    """Keeps the last row of the run."""
    self._last_mean = self._session.mean(row['state'].offsets, 'last')
    self._last = row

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
    self._session.line.send(name, None, kind, *args)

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
      self._to_user.put((self._last, self._stop))
    except BaseException as error:
      self._to_user.put(error)

  def _join(self, learner: Any, devices: list[Any], programs: Any) -> Any:
    """Waits for the head, and serves it as a new site. See `Session.serve` for the result."""
    self._session = new = session.Session(self)
    identity = {**new.site.load(learner, devices, programs), **self._known}
    for attempt in itertools.count():
      with line.connected(self._address, new.receive) as own:
        if own is not None:
          return new.serve(own, self.site, line.dumps(learner), identity)
      if self._has_left or self._is_over:
        return LeftError()
      if attempt % 60 == 5:
        _LOG.warning(
          'site %d waits for the head at %s', self.site, self._address
        )
      time.sleep(1)

"""Ends a training loop in time: after a signal, or if a process hangs, fails or dies."""

from __future__ import annotations

import collections
import contextlib
import itertools
import json
import os
import signal
import socket
import statistics
import sys
import threading
import time
import traceback
from typing import Any, NamedTuple

import jax

from jax_dsgd._internal import checks
from jax_dsgd._internal.unstable import multihost_utils
from jax_dsgd.processes import _cluster, _liveness

_PLACES = 'jax_dsgd/watch/places'
# What process 0 tells the others: why all must end
_NEWS = 'jax_dsgd/watch/news'
_LEFT = 'end of the loop'
# Seconds in which the others may fail as well, or end in order.
_GRACE = 5
# Counts over all watches of the program, as JAX expects.
_CALLS = itertools.count(1)


class _Place(NamedTuple):
  """Where a process is, and since when by the clock of process 0."""

  marks: int  # How many it has passed: who is behind has fewer.
  step: int
  phase: str
  failure: str  # The exception that ended its loop; '' if none did
  host: str
  pulse: int  # How often it has told the others where it is
  spent: dict[str, float]  # Seconds in each phase
  since: float
  heard: float


class Watch:
  """Ends the training loop of all processes in time. Use it as a context manager.

  Processes have the index that they were started with, so process 0 is the
  coordinator. On TPUs, `jax.process_index()` may differ from it.

  *SIGTERM* is how clusters announce that they take a machine back. Inside the
  context it does not end the program: after a signal to any process,
  `should_stop` is true on all of them in the same step, so that they can save
  together. Ctrl-C does the same; a second one ends the program at once.

  *A process that hangs*, for instance in its input, keeps the others waiting in
  a collective forever. JAX notices processes that died, but not those. So each
  process tells process 0 where it is. If one has not moved for `seconds`, every
  process writes one line that begins with the one that is furthest behind, and
  ends with status 1.

  *A process that dies, or ends with an exception,* makes the others end in the
  same way a few seconds later. Checkpoints that are complete stay complete. If
  the processes were not connected by `start`, it is JAX that notices a death,
  after its heartbeat timeout, and aborts.

  *A process that is slow* holds up the others. Once one of three or more has
  spent `seconds` more in a phase than most have, and twice as long, process 0
  writes one line about it, and all go on. If the phase is work of its own, such
  as 'batch', it is slow. If processes communicate there, it waits for others that
  are. Watch cannot see who computes slowly inside a compiled train step: there
  all wait for the slowest, and need the same time.
  """

  def __init__(self, *, seconds: float = 600):
    """Allows `seconds` between two marks of a process, compilation included."""
    self._seconds = checks.number('Watch: seconds', seconds, above=0)
    self._interval = min(self._seconds / 5, 1)
    self._mark = (0, 0, 'start')
    self._marked = time.monotonic()
    self._spent: dict[str, float] = {}  # Seconds in each phase
    self._failure: BaseException | None = None
    self._index = 0  # Of this process. JAX forgets it while the program ends.
    self._places: dict[int, _Place] = {}
    self._has_warned = False
    self._ended = threading.Event()
    self._thread = threading.Thread(target=self._run, daemon=True)
    self._stops = False
    self._old_handlers: dict[signal.Signals, Any] = {}

  def mark(self, step: int, phase: str) -> None:
    """Notes where this process is. It costs nothing: a thread tells the others.

    Args:
      step: the number of the step.
      phase: what comes next, such as 'batch' or 'train step'. Use the same few
        names in all steps.
    """
    marks, _, last_phase = self._mark
    now = time.monotonic()
    spent = self._spent.get(last_phase, 0.0) + now - self._marked
    self._spent[last_phase] = spent
    self._marked = now
    self._mark = (marks + 1, int(step), phase)

  def should_stop(self) -> bool:
    """Whether to save and end now. Call it equally often on all processes."""
    if jax.process_count() > 1:
      self._stops |= multihost_utils.reached_preemption_sync_point(next(_CALLS))
    return self._stops

  def __enter__(self) -> Watch:
    handlers = {signal.SIGINT: self._interrupt, signal.SIGTERM: self._terminate}
    if jax.process_count() > 1:
      self._index = _cluster.process_id()
      self._thread.start()
      del handlers[signal.SIGTERM]  # JAX has its own, which tells the others.
    if threading.current_thread() is threading.main_thread():
      for number, handler in handlers.items():
        # None if the old one was not installed from Python
        old = signal.signal(number, handler)
        self._old_handlers[number] = signal.SIG_DFL if old is None else old
    return self

  def __exit__(
    self, kind: object, exception: BaseException | None, trace: object
  ) -> None:
    for number, handler in self._old_handlers.items():
      signal.signal(number, handler)
    if exception is not None and not self._stops:
      # The thread goes on: it ends this process if others keep it from ending.
      self._failure = exception
      return
    self.mark(self._mark[1], _LEFT)
    self._ended.set()
    if self._thread.is_alive():
      self._thread.join()

  def _terminate(self, *_: object) -> None:
    self._stops = True

  def _interrupt(self, *_: object) -> None:
    print('stopping; Ctrl-C again ends at once', file=sys.stderr, flush=True)
    signal.signal(signal.SIGINT, self._old_handlers[signal.SIGINT])
    signal.raise_signal(signal.SIGTERM)

  def _run(self) -> None:
    """Tells the others where this process is, until the loop ends or somebody is lost."""
    # Private, as there is no public way to exchange a few words without a
    # collective; Orbax uses the same client.
    from jax._src import distributed

    for pulse in itertools.count():
      # The first report does not wait, since process 0 watches only those that have reported.
      ended = self._ended.wait(self._interval if pulse else 0)
      # If process 0 has died, JAX ends this process.
      with contextlib.suppress(jax.errors.JaxRuntimeError):
        self._exchange(distributed.global_state, pulse)
      if ended:
        return

  def _exchange(self, cluster: Any, pulse: int) -> None:
    """Tells process 0 where this process is, and ends if that says so."""
    client = cluster.client
    host = socket.gethostname()
    place = [*self._mark, self._failure_text(), host, pulse, dict(self._spent)]
    key = f'{_PLACES}/{self._index}'
    client.key_value_set(key, json.dumps(place), allow_overwrite=True)
    if self._index == 0:
      self._lead(client)
      return
    for _, verdict in client.key_value_dir_get(_NEWS):
      self._end(verdict)

  def _lead(self, client: Any) -> None:
    """Process 0: judges where all are, and tells them if they must end."""
    if verdict := self._judge(client):
      client.key_value_set(f'{_NEWS}/verdict', verdict)
      # It serves the others, who must read this before it ends.
      self._end(verdict, after=3 * self._interval)
    if not self._has_warned and (warning := self._describe_slow()):
      print(f'warning: {warning}', file=sys.stderr, flush=True)
      self._has_warned = True

  def _failure_text(self) -> str:
    """Returns the exception that ended the loop of this process in one line; '' without one."""
    if self._failure is None:
      return ''
    lines = traceback.format_exception_only(self._failure)
    return ' '.join(''.join(lines).split())[:300]

  def _end(self, verdict: str, after: float = 0) -> None:
    """Ends this process, whatever its main thread does."""
    if self._failure is not None:
      traceback.print_exception(self._failure)
    print(f'error: {verdict}', file=sys.stderr, flush=True)
    time.sleep(after)
    os._exit(1)

  def _judge(self, client: Any) -> str:
    """Process 0: notes who has moved. Returns why all must end, '' if they need not."""
    now = time.monotonic()
    known = self._places
    self._places = {}
    for name, value in client.key_value_dir_get(_PLACES):
      index = int(name.rpartition('/')[2])
      place = _Place(*json.loads(value), since=now, heard=now)
      if (old := known.get(index)) is not None:
        if old[:4] == place[:4]:
          place = place._replace(since=old.since)
        if old.pulse == place.pulse:
          place = place._replace(heard=old.heard)
      self._places[index] = place

    inside = {i: x for i, x in self._places.items() if x.phase != _LEFT}
    failed = {i: x for i, x in inside.items() if x.failure}
    closed = _liveness.closed()
    ended = [x.since for x in failed.values()]
    ended += [x.heard for i, x in inside.items() if i in closed]
    # If all fail, they end by themselves.
    if ended and len(failed) < len(inside) and now - min(ended) > _GRACE:
      return self._describe_failures(inside, now)
    if inside and now - min(x.since for x in inside.values()) > self._seconds:
      return f'no progress for {self._seconds:g} s: {self._describe_places()}'
    return ''

  def _describe_failures(self, inside: dict[int, _Place], now: float) -> str:
    """Returns one line: who is lost, or else who failed and why."""
    lost = [
      f'process {index} ({x.host}) does not answer since step {x.step}, {x.phase!r}'
      for index, x in sorted(inside.items())
      if now - x.heard > 3 * self._interval
    ]
    reasons = [
      f'process {index} ({x.host}) ended at step {x.step}, {x.phase!r}: {x.failure}'
      for index, x in sorted(inside.items())
      if x.failure
    ]
    return '; '.join(lost or reasons)

  def _describe_slow(self) -> str:
    """Returns one line about a process that needs far more time than most; '' if none does."""
    phases = {phase for x in self._places.values() for phase in x.spent}
    for phase in sorted(phases):
      spent = {i: x.spent.get(phase, 0.0) for i, x in self._places.items()}
      slowest = max(spent, key=lambda index: spent[index])
      # Of two processes none is above twice the median.
      usual = statistics.median(spent.values())
      if spent[slowest] > max(2 * usual, usual + self._seconds):
        place = self._places[slowest]
        return (
          f'process {slowest} ({place.host}) has spent {spent[slowest]:.0f} s in {phase!r} until '
          f'step {place.step}, most others {usual:.0f} s'
        )
    return ''

  def _describe_places(self) -> str:
    """Returns one line: who is where, those behind first."""
    groups = collections.defaultdict(list)
    for index, place in sorted(self._places.items()):
      where = (place.marks, place.step, place.phase)
      groups[where].append(f'{index} ({place.host})')
    return '; '.join(
      f'process {", ".join(names)} at step {step}, {phase!r}'
      for (_, step, phase), names in sorted(groups.items())
    )

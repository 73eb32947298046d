"""One connection of a site to the head, from its call until it is dropped or the run ends."""

from __future__ import annotations

import hashlib
import itertools
import queue
import time
from concurrent import futures
from typing import Any

import jax
import numpy as np

from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.actors._loops import line, loop_site
from jax_dsgd.actors._sites import host, stepper
from jax_dsgd.actors._sites.site import Failure


class Session:
  """Answers the driver as a `Host` does, and averages models with the other sites.

  Attributes:
    site: a new one.
    line: its line, once `serve` has it.
    is_dropped: whether that line has ended.
  """

  def __init__(self, loop: Any):
    self.site = loop_site.LoopSite(loop)
    self.line: Any = None
    self.is_dropped = False
    self._loop, self._host = loop, host.Host(loop.site, self.site)
    self._calls: queue.Queue[Any] = queue.Queue()
    self._shelf = futures.ThreadPoolExecutor(2)
    self._errors: list[Exception] = []
    self._heartbeats = itertools.count()
    self._parcels: dict[Any, Any] = {}  # by tag and by the sender's line
    self._gone: set[str] = set()

  def serve(self, own: line.Line, *hello: Any) -> Any:
    """Returns None at the end of the run, an error, or else a text that says why it was dropped."""
    self.line = own
    own.send(line.HEAD, None, 'hello', own.name, *hello)
    while (message := self._calls.get())[1] != 'end':
      self._answer(*message)
    return self._errors[0] if self._errors else message[2]

  def receive(self, number: Any, kind: str, *args: Any) -> None:
    """Takes a message, in a thread of the line."""
    if kind == 'end':
      self.is_dropped = True
      self.site.inbox.abort(1 << 62)
    if kind in ('call', 'end'):
      self._calls.put((number, kind, *args))
    elif kind == 'shelf':
      self._shelf.submit(self._answer, number, kind, *args)
    elif kind == 'gather':
      self._parcels[args[0]] = args[1]
    elif kind == 'gone':
      self._gone.add(*args)
    else:
      self._answer(number, kind, *args)

  def mean(self, offsets: PyTree, tag: Any) -> PyTree:
    """Returns the partners' mean of some offsets, which travel only if they differ."""
    own = jax.device_get(offsets)
    digests = [
      hashlib.sha256(np.ravel(x).data).digest() for x in jax.tree.leaves(own)
    ]
    if all(x == digests for x in self._gathered(digests, tag, 'digests')):
      return offsets
    found = self._gathered(own, tag, 'offsets')
    return jax.tree.map(lambda *x: sum(x) / len(x), *found)

  def _answer(self, number: Any, kind: str, *args: Any) -> None:
    method = self.site.call if kind == 'call' else getattr(self._host, kind)
    try:
      value = method(*args)
    except Exception as error:  # One of the devices, or of a transfer
      self._errors += [error] * (kind == 'call')
      value = RuntimeError(stepper.described(error))
    if isinstance(value, Failure):
      self._errors.append(error := value.error)
      # The head cannot unpickle the classes of the user's modules.
      if not type(error).__module__.startswith(('builtins', 'jax_dsgd')):
        value = value._replace(error=RuntimeError(stepper.described(error)))
    elif isinstance(value, host.Status):
      # The user's own code may take any time.
      waits = next(self._heartbeats) * self._loop.is_users_turn
      value = value._replace(progress=value.progress + self.line.pieces + waits)
    if number is not None:
      self.line.send(line.HEAD, number, 'answer', value)

  def _gathered(self, own: Any, *tag: Any) -> list[Any]:
    """Returns what each partner passes, in the order of the sites. Lost ones are left out."""
    site, parcels = self.site, self._parcels
    keys = {k: (tag, x) for k, x in site.lines.items() if x in site.partners}
    parcels[key := (tag, self.line.name)] = own
    for _, name in {*keys.values()} - {key}:
      self.line.send(name, None, 'gather', key, own)

    def missing():
      left = {k: x for k, x in keys.items() if x[1] not in self._gone}
      return {k for k, x in left.items() if x not in parcels}

    while missing() and not self.is_dropped:
      # A payload of the next exchange shows that its sender has gone on, unless it has overtaken.
      ahead = missing() & site.inbox.senders if tag[-1] == 'digests' else set()
      time.sleep(2 if ahead else 0.005)
      if ahead & missing():
        raise ValueError(
          f'mean_model: every site must call it at the same steps, but site {min(ahead)} has not'
        )
    found = [parcels.pop(x) for x in keys.values() if x in parcels]
    parcels.pop(key, None)
    return found or [own]

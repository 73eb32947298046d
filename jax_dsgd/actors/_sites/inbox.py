"""The messages that have reached a site."""

from __future__ import annotations

import threading
from collections.abc import Collection, Hashable
from typing import Any


class AbortedError(Exception):
  """The quorum was aborted, so its messages will not arrive."""


class Inbox:
  """Keeps messages by quorum, tag and sender until they are needed. It is thread-safe.

  Attributes:
    arrivals: the number of messages so far.
  """

  def __init__(self):
    self.arrivals = 0
    self._messages: dict[tuple[int, Hashable, int], Any] = {}
    self._needed: list[tuple[int, Hashable, int]] = []  # by `take`
    self._aborted = -1  # The id of the newest quorum that has ended
    self._changed = threading.Condition()

  @property
  def awaited(self) -> frozenset[int]:
    """The sites that this one is waiting for."""
    with self._changed:
      return frozenset(
        sender
        for quorum_id, tag, sender in self._needed
        if quorum_id > self._aborted
        and (quorum_id, tag, sender) not in self._messages
      )

  @property
  def senders(self) -> set[int]:
    """The sites whose messages it holds."""
    with self._changed:
      return {sender for _, _, sender in self._messages}

  def deliver(
    self, quorum_id: int, tag: Hashable, sender: int, message: Any
  ) -> None:
    """Adds a message, unless its quorum was aborted."""
    with self._changed:
      if quorum_id > self._aborted:
        self._messages[quorum_id, tag, sender] = message
        self.arrivals += 1
        self._changed.notify_all()

  def abort(self, quorum_id: int) -> None:
    """Ends a quorum and all earlier ones: drops their messages, and wakes `take`."""
    with self._changed:
      self._aborted = max(self._aborted, quorum_id)
      self._messages = {
        k: x for k, x in self._messages.items() if k[0] > quorum_id
      }
      self._changed.notify_all()

  def take(
    self, quorum_id: int, tag: Hashable, senders: Collection[int]
  ) -> dict[int, Any]:
    """Waits for a message from each sender, or raises `AbortedError`."""
    with self._changed:
      self._needed = [(quorum_id, tag, x) for x in senders]
      self._changed.wait_for(lambda: not self.awaited)
      self._needed = []
      if quorum_id <= self._aborted:
        raise AbortedError
      return {x: self._messages.pop((quorum_id, tag, x)) for x in senders}

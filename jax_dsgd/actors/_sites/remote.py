"""The driver's record of the Ray actors of one site, and how it reads their answers."""

from __future__ import annotations

import dataclasses
import math
import time
from collections.abc import Sequence
from typing import Any

from jax_dsgd.actors._shared import connection
from jax_dsgd.actors._sites import host, transfers
from jax_dsgd.actors._sites.site import Identity

_PIECE_MARGIN = 10.0  # seconds that a piece of state has, besides the timeout


class DiedError(Exception):
  """An actor, or the node with its result, is gone."""


@dataclasses.dataclass
class Remote:
  """One site. Lists have one item per process, and times are those of `time.monotonic`."""

  ray: Any
  handles: list[Any] = dataclasses.field(default_factory=list)
  group: Any = None  # Its placement group, if it needs one
  # The nodes that were full when it was requested
  excluded: frozenset[str] = frozenset()
  where: Sequence[Any] = ()  # The references to its first answers
  loading: Sequence[Any] = ()
  nodes: Sequence[str] = ()  # once it is placed
  pids: Sequence[int] = ()  # once it runs
  loaded: Identity | Exception | None = None
  heartbeat: list[Any] | None = None  # The references to a status in flight
  status: host.Status = host.Status(0, False, frozenset())
  heard: float = math.inf  # when it last answered a heartbeat
  progressed: float = math.inf  # when it last showed progress
  is_dismissed: bool = False

  def end(self) -> None:
    """Kills its actors, and frees its machines."""
    self.is_dismissed = True
    for handle in self.handles:
      self.ray.kill(handle)
    if self.group is not None:
      self.ray.util.remove_placement_group(self.group)

  def ask(self, handle: Any, name: str, *args: Any) -> Any:
    """Calls a method of a process's `Host`, and returns the reference to its answer."""
    method, group = getattr(handle, name), host.GROUP_OF.get(name)
    return (
      method.options(concurrency_group=group) if group else method
    ).remote(*args)

  def done(
    self, refs: Sequence[Any], timeout: float, fetches: bool = False
  ) -> list[Any]:
    """Returns the first of some answers, also of other sites; none after the timeout."""
    return self.ray.wait(refs, timeout=timeout, fetch_local=fetches)[0]

  def is_ready(self, refs: Sequence[Any]) -> bool:
    """Whether all of these answers have come."""
    return not self.ray.wait(refs, num_returns=len(refs), timeout=0)[1]

  def get(self, refs: Sequence[Any]) -> list[Any]:
    """Returns answers, or raises `DiedError` or what the site has raised."""
    errors = self.ray.exceptions
    try:
      return self.ray.get(refs, timeout=connection.PREPARATION)
    except errors.RayTaskError as error:
      if isinstance(error.cause, errors.RayError):  # An argument was lost.
        raise DiedError from None
      raise error.cause from error
    except errors.RayError:
      raise DiedError from None

  def listen(self, *, may_compile: bool) -> None:
    """Reads the answers to a heartbeat, and sends the next. Compiling is progress."""
    if self.heartbeat and self.is_ready(self.heartbeat):
      answers = self.get(self.heartbeat)
      status = host.Status(
        progress=sum(x.progress for x in answers),
        is_compiling=any(x.is_compiling for x in answers),
        awaited=frozenset().union(*(x.awaited for x in answers)),
      )
      self.heard = time.monotonic()
      is_compiling = status.is_compiling and may_compile
      if is_compiling or status.progress != self.status.progress:
        self.progressed = self.heard
      self.status = status
      self.heartbeat = None
    if self.heartbeat is None:
      self.heartbeat = [self.ask(x, 'status') for x in self.handles]

  def endpoint(self, handle: Any, timeout: float) -> transfers.Endpoint:
    """Returns the shelf of a process, for use in other threads."""

    def submit(name, *args):
      # After the end of a run, a call to Ray would start a new cluster.
      return (
        None if self.is_dismissed else self.ask(handle, 'shelf', name, *args)
      )

    def call(name, *args):
      # Hashing or storing a large state shows no progress.
      is_piece = name in ('read', 'write')
      margin = _PIECE_MARGIN if is_piece else connection.PREPARATION
      end = time.monotonic() + timeout + margin
      refs = [submit(name, *args)]
      while not self.is_dismissed and time.monotonic() < end:
        if self.done(refs, 0.2, fetches=True):
          try:
            return self.get(refs)[0]
          except Exception as error:  # It may be that of the other end.
            raise transfers.TransferError('a process has failed') from error
      raise transfers.TransferError(
        'the site was lost'
        if self.is_dismissed
        else f'a piece did not arrive within the timeout of {timeout:g} s'
      )

    return transfers.Endpoint(call, submit)

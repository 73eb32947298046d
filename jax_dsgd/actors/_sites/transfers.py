"""Copies state between shelves, in threads of the driver.

The driver asks for one piece after the other. Between two sites only references pass
through it. Each piece has the pool's timeout, so a transfer may take as long as it needs.
"""

from __future__ import annotations

import collections
import threading
import time
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from concurrent import futures
from typing import Any, NamedTuple

import numpy as np

from jax_dsgd.actors._sites.state_store import Span, StateStore

# A piece should outlast several round trips, and end well before any timeout.
_PIECE_SECONDS = 2.0
_FIRST_PIECE = 1 << 20
_SMALLEST_PIECE = 1 << 16
_LARGEST_PIECE = 1 << 26
_FEWEST_PIECES = 16  # of a large transfer, since each is also held in buffers


class TransferError(Exception):
  """A piece has not arrived in time, or one end of a transfer is gone."""


class Endpoint(NamedTuple):
  """The shelf of a process. Both functions take the name of a method, and its arguments.

  Attributes:
    call: returns the result, or raises `TransferError`.
    submit: returns at once, with a result that only a site's `call` may be given.
  """

  call: Callable[..., Any]
  submit: Callable[..., Any]


class Offer(NamedTuple):
  """Leaves that are ready to be sent."""

  endpoint: Endpoint
  label: Hashable


def local(shelf: StateStore) -> Endpoint:
  """Returns the endpoint of a shelf in this process."""

  def call(name, *args):
    return getattr(shelf, name)(*args)

  return Endpoint(call, submit=call)


class Transfer:
  """Runs a function of itself in a thread, and then frees the offers that it has read."""

  def __init__(self, work: Callable[[Transfer], Any], offers: Iterable[Offer]):
    def run():
      try:
        return work(self)
      finally:
        for offer in offers:
          offer.endpoint.submit('drop', offer.label)

    self._is_canceled = threading.Event()
    thread = futures.ThreadPoolExecutor(1)
    self._future = thread.submit(run)
    thread.shutdown(wait=False)

  def wait(self, seconds: float | None) -> bool:
    """Returns whether it has ended, well or not, within some time."""
    return bool(futures.wait([self._future], seconds).done)

  def result(self) -> Any:
    """Waits for the end. Raises `TransferError` if it has failed."""
    return self._future.result()

  def cancel(self) -> None:
    """Ends it after the piece in flight."""
    self._is_canceled.set()

  def copy(
    self,
    offer: Offer,
    sink: Endpoint,
    label: Hashable,
    *,
    is_here: bool = False,
    run: str = '',
  ) -> int:
    """Copies leaves to a shelf, and returns the bytes sent.

    A shelf that `is_here`, on the driver, keeps the earlier leaves of the label. With the name
    of a `run`, it first looks on its disk.
    """
    source = offer.endpoint
    read = source.call if is_here else source.submit
    manifest = source.call('manifest', offer.label)
    self._require_wanted()
    missing = sink.call('expect', label, manifest, is_here, run)
    left = collections.deque((k, 0, n) for k, n in missing.items() if n)
    total = sum(missing.values())
    most = np.clip(total // _FEWEST_PIECES, 8 * _FIRST_PIECE, _LARGEST_PIECE)
    size = _FIRST_PIECE
    while left:
      self._require_wanted()
      start = time.monotonic()
      spans = _next_piece(left, size)
      sink.call('write', label, spans, read('read', offer.label, spans))
      growth = _PIECE_SECONDS / max(time.monotonic() - start, 0.25)
      size = int(np.clip(size * growth, _SMALLEST_PIECE, most))
    if not sink.call('check', label):
      raise TransferError('a leaf has arrived with another digest')
    return total

  def _require_wanted(self) -> None:
    if self._is_canceled.is_set():
      raise TransferError('it was canceled')


def send(
  offers: Mapping[int, Sequence[Offer]],
  sinks: Mapping[int, Sequence[Endpoint]],
  label: str,
  run: str = '',
) -> Transfer:
  """Starts copying to some sites. Both mappings have one item per process of each site.

  Its result is, by site, the bytes that have arrived, or the `TransferError`.
  """

  def work(transfer):
    with futures.ThreadPoolExecutor(sum(map(len, sinks.values()))) as threads:
      copies = {
        site: [
          threads.submit(transfer.copy, offer, sink, label, run=run)
          for offer, sink in zip(offers[site], sinks[site], strict=True)
        ]
        for site in sinks
      }
    return {site: _outcome(x) for site, x in copies.items()}

  return Transfer(
    work, [x for by_process in offers.values() for x in by_process]
  )


def _outcome(copies: Sequence[futures.Future[int]]) -> int | TransferError:
  try:
    return sum(x.result() for x in copies)
  except TransferError as error:
    return error


def _next_piece(left: collections.deque[Span], size: int) -> list[Span]:
  """Takes at most so many bytes from the spans that are left."""
  spans = []
  while left and size:
    digest, start, stop = left.popleft()
    end = min(stop, start + size)
    spans.append((digest, start, end))
    size -= end - start
    if end < stop:
      left.appendleft((digest, end, stop))
  return spans

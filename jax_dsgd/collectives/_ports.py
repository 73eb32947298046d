"""One worker's end of a cut: its rank, its messages, and the exchanges in flight."""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Callable, Sequence
from concurrent import futures
from typing import Any

import jax

from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.collectives import _swaps

# Programs on several devices deadlock if two threads start them in other orders.
_DEVICES = threading.RLock()


class _InFlight:
  """A result of an exchange that may not have ended. It is a leaf of a tree."""

  def __init__(self, exchange: futures.Future[Any], index: int):
    self.exchange = exchange
    self.index = index


class Port:
  """Runs one worker's exchanges in order, in a thread beside its computation.

  Attributes:
    rank: this worker's index on the axis.
    swap: `(parcels by receiver, senders) -> parcels by sender`, by rank. It may
      raise; the error then reaches whatever needs this or a later exchange.
    mesh: the worker's own devices; None for the default device.
    newest: the exchange that began last; None before the first.
    blocked: the seconds for which the computation has waited for exchanges.
  """

  def __init__(
    self, rank: int, swap: _swaps.Swap, mesh: jax.sharding.Mesh | None = None
  ):
    self.rank = rank
    self.swap = swap
    self.mesh = mesh
    self.newest: futures.Future[Any] | None = None
    self.blocked = 0.0
    self._thread = futures.ThreadPoolExecutor(1)
    self._local = threading.local()

  def on_mesh(self) -> contextlib.AbstractContextManager[Any]:
    """Returns the context in which this worker's programs are traced and run."""
    return jax.set_mesh(self.mesh) if self.mesh else contextlib.nullcontext()

  def compute(self, function: Callable[..., Any], *args: Any) -> Any:
    """Runs a function that does not communicate on the worker's devices, and waits for it."""
    args = self.arrived(args)
    with _DEVICES, self.on_mesh():
      return jax.block_until_ready(function(*args))

  def arrived(self, tree: PyTree, *, wait: bool = True) -> PyTree:
    """Returns a tree with arrays in place of results in flight, or of those that are there."""

    def value(x):
      if not isinstance(x, _InFlight):
        return x
      if not (wait or x.exchange.done() and not x.exchange.exception()):
        return x
      return self.wait(x.exchange)[x.index]

    return jax.tree.map(value, tree)

  def wait(self, exchange: futures.Future[Any]) -> Any:
    """Returns the results of an exchange, or raises its error."""
    start = time.perf_counter()
    try:
      return exchange.result()
    finally:
      self.blocked += time.perf_counter() - start

  def exchange(
    self, run: Callable[..., Sequence[Any]], args: Sequence[Any], outputs: int
  ) -> Sequence[Any]:
    """Starts a function that communicates, and returns its results in flight."""
    if getattr(self._local, 'is_exchanging', False):
      return run(*args)

    def in_order(before):
      self._local.is_exchanging = True
      if before is not None:
        before.result()
      return run(*self.arrived(args))

    self.newest = self._thread.submit(in_order, self.newest)
    return [_InFlight(self.newest, i) for i in range(outputs)]

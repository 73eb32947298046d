"""One worker's end of a cut: its rank, its messages, and the exchanges in flight."""

from __future__ import annotations

import contextlib
import threading
import time
import weakref
from collections.abc import Callable, Sequence
from concurrent import futures
from typing import Any

import jax
import numpy as np

from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.collectives import _host_collectives

# Programs on several devices deadlock if two threads start them in other orders.
_DEVICES = threading.RLock()


class OtherProcessError(Exception):
  """Another process of this worker has failed in `Port.together`."""


class _InFlight:
  """A result of an exchange that may not have ended. It is a leaf of a tree."""

  def __init__(self, exchange: futures.Future[Any], index: int):
    self.exchange = exchange
    self.index = index


class Port:
  """Runs one worker's exchanges in order, in a thread beside its computation.

  If the worker's mesh spans several processes, each has a port of its own, and swaps its
  slice of every operand with the same process of the other workers. Its computation then
  waits for each exchange, since all processes must start their programs in one order.

  Attributes:
    rank: this worker's index on the axis.
    swap: `(parcels by receiver, senders) -> parcels by sender`, by rank. It may
      raise; the error then reaches whatever needs this or a later exchange.
    mesh: the worker's own devices; None for the default device.
    newest: the exchange that began last; None before the first.
    blocked: the seconds for which the computation has waited for exchanges.
    before_exchange: is called before each exchange, and before a cut overwrites what it was lent.
  """

  def __init__(
    self,
    rank: int,
    swap: _host_collectives.Swap,
    mesh: jax.sharding.Mesh | None = None,
  ):
    self.rank = rank
    self.swap = swap
    self.mesh = mesh
    self.newest: futures.Future[Any] | None = None
    self.blocked = 0.0
    self.before_exchange: Callable[[], object] = str
    self._thread = futures.ThreadPoolExecutor(1)
    self._local = threading.local()
    self._waited: weakref.WeakSet[futures.Future[Any]] = weakref.WeakSet()

  @property
  def is_multi_process(self) -> bool:
    """Whether the worker is several processes."""
    return self.mesh is not None and self.mesh.is_multi_process

  def together(self, function: Callable[[], Any]) -> Any:
    """Runs a function on the host of each process. If it raises on one, it raises on all."""
    if not self.is_multi_process:
      return function()
    try:
      result = function()
    except Exception:
      self._all_agree(False)
      raise
    if not self._all_agree(True):
      raise OtherProcessError
    return result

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
      if wait:
        return self.wait(x.exchange)[x.index]
      has_ended = x.exchange.done() and not x.exchange.exception()
      return x.exchange.result()[x.index] if has_ended else x

    return jax.tree.map(value, tree)

  def wait(self, exchange: futures.Future[Any]) -> Any:
    """Returns the results of an exchange, or raises its error."""
    start = time.perf_counter()
    try:
      results = exchange.result()
    finally:
      self.blocked += time.perf_counter() - start
    if not getattr(self._local, 'is_exchanging', False):
      self._waited.add(exchange)
    return results

  def has_waited(self, exchange: futures.Future[Any]) -> bool:
    """Whether the computation has needed an exchange's results. Timing does not change that."""
    return exchange in self._waited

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

    self.before_exchange()
    self.newest = self._thread.submit(in_order, self.newest)
    if self.is_multi_process:
      with contextlib.suppress(Exception):  # Its results raise it.
        self.wait(self.newest)
    return [_InFlight(self.newest, i) for i in range(outputs)]

  def _all_agree(self, vote: bool) -> bool:
    """Returns whether all processes of this worker vote True."""
    assert self.mesh is not None
    sharding = jax.NamedSharding(self.mesh, jax.P(self.mesh.axis_names))
    votes = np.full(len(self.mesh.local_devices), vote)
    votes = jax.make_array_from_process_local_data(sharding, votes)
    return bool(self.compute(jax.numpy.all, votes))

"""Messages between the head and the sites, through one Ray actor that has a queue for each.

Sites reach that *hub* with Ray Client, so they only connect outward. Messages travel in small
pieces: Ray Client's server mixes up the chunks of requests above 5 MB from different clients,
a piece is forwarded while the next is uploaded, and a heartbeat waits for no payload.
"""

from __future__ import annotations

import asyncio
import collections
import contextlib
import importlib
import itertools
import logging
import os
import pickle
import queue
import socket
import threading
import time
import urllib.parse
import uuid
import warnings
from collections.abc import Callable, Iterator
from typing import Any

from jax_dsgd._internal import ray_token
from jax_dsgd.actors._shared import connection

HEAD = 'head'  # the name of its line

_NAMES = 'hub', 'jax_dsgd'  # of the actor, and of its namespace
_PIECES = 1 << 19, 1 << 21  # the least and the most bytes
_POSTS = 4  # large pieces in flight
_FETCHES = 12  # Each waits twice behind these pieces.
_SILENCE = 120.0  # seconds after which a site takes the head for lost


class Line:
  """One end: it sends without blocking, and calls `receive(*message)` in its threads.

  Its last message is `(None, 'end', reason)`, with what `close` got or a text about a lost hub.

  Attributes:
    name: its address.
    pieces: counts the pieces of large messages in both directions, as a sign of progress.
  """

  def __init__(
    self,
    hub: Any,
    name: str,
    receive: Callable[..., object],
    context: Any = None,
  ):
    self.name, self.pieces = name, 0
    self._hub, self._receive, self._context = hub, receive, context
    self._outgoing: queue.PriorityQueue[Any] = queue.PriorityQueue()
    self._incoming = collections.defaultdict(dict)
    # Ray Client blocks for a round trip if a new reference is freed.
    self._posted = collections.deque(maxlen=64)
    self._numbers, self._lock = itertools.count(), threading.Lock()
    self._has_ended = threading.Event()
    self._heard = time.monotonic()
    hub.open.remote(name).future().result(_SILENCE)
    for work in [self._post] * _POSTS + [self._fetch] * _FETCHES:
      threading.Thread(
        target=self._repeat, name=f'line {name}', args=[work], daemon=True
      ).start()

  def send(self, receiver: str, *message: Any) -> None:
    """Queues a message. The first pieces of all messages go first."""
    data = memoryview(dumps(message))
    size = min(max(len(data) // 4, _PIECES[0]), _PIECES[1])
    starts, number = range(0, len(data), size), next(self._numbers)
    for i, start in enumerate(starts):
      piece = data[start : start + size]
      self._outgoing.put((i, number, receiver, len(starts), piece))

  def close(self, name: str, reason: Any) -> None:
    """On the head, ends the line of a site."""
    self._hub.close.remote(name, pickle.dumps(reason))

  def end(self, reason: Any) -> None:
    """Stops the threads of this end."""
    with self._lock:
      has_ended = self._has_ended.is_set()
      self._has_ended.set()
    if not has_ended:
      self._receive(None, 'end', reason)

  def _repeat(self, work: Callable[[], None]) -> None:
    if self._context is not None:
      importlib.import_module('ray.util.client').ray.set_context(self._context)
    try:
      while not self._has_ended.is_set():
        work()
    except Exception as error:  # Ray Client raises many kinds.
      self.end(f'has lost the head ({type(error).__name__})')

  def _post(self) -> None:
    if self._context is not None and time.monotonic() > self._heard + _SILENCE:
      raise TimeoutError
    with contextlib.suppress(queue.Empty):
      i, number, receiver, count, data = self._outgoing.get(timeout=1)
      piece = i, (self.name, number), count, bytes(data)
      self._posted.append(posted := self._hub.post.remote(receiver, piece))
      if count > 1:
        posted.binary()  # Ray Client knows the id once the head has the piece.
        self.pieces += 1

  def _fetch(self) -> None:
    found = self._hub.fetch.remote(self.name).future().result()
    self._heard = time.monotonic()
    if isinstance(found, bytes):
      return self.end(pickle.loads(found))
    for i, message, count, data in found:
      with self._lock:
        self.pieces += count > 1
        self._incoming[message][i] = data
        is_whole = len(self._incoming[message]) == count
        pieces = self._incoming.pop(message) if is_whole else {}
      if pieces:
        self._receive(*pickle.loads(b''.join(pieces[i] for i in range(count))))


def dumps(value: Any) -> bytes:
  """Pickles a value, also with functions of the user's script."""
  return connection.import_ray().cloudpickle.dumps(value)


def checked(address: str, *, is_head: bool) -> tuple[str, int]:
  """Returns the host and the port of an address, and makes Ray require its token."""
  ray, parts = connection.import_ray(), urllib.parse.urlsplit(f'//{address}')
  if not (parts.hostname and str(address).rpartition(':')[2].isdigit()):
    raise ValueError(f'address must be HOST:PORT, got {address!r}')
  if not (variables := ray_token.variables(is_head=is_head)):
    raise ValueError('a head and its sites need a token: unset RAY_AUTH_MODE')
  os.environ.update(variables)
  connection.forget_token(ray)
  return parts.hostname, parts.port or 0


@contextlib.contextmanager
def listening(address: str) -> Iterator[Any]:
  """Starts Ray on loopback, and yields a hub that clients reach at an address."""
  host, port = checked(address, is_head=True)
  try:  # gRPC would share a port with another head.
    family = socket.AF_INET6 if ':' in host else socket.AF_INET
    socket.create_server((host, port), family=family).close()
  except OSError as error:
    raise ValueError(
      f'the head cannot listen at {address}: {error.strerror}'
    ) from None
  ray = connection.import_ray()
  connection.connect(ray, 'local')
  with contextlib.ExitStack() as stack:
    stack.callback(ray.shutdown)
    options = {
      'name': _NAMES[0],
      'namespace': _NAMES[1],
      'max_concurrency': 1 << 16,
    }
    hub = ray.remote(num_cpus=0, **options)(_hub_class()).remote()
    ray.get(hub.open.remote(HEAD))
    servers = importlib.import_module('ray.util.client.server.server')
    logging.getLogger(servers.__package__).setLevel(logging.CRITICAL)
    server = servers.serve(host, port, lambda *_, **__: None)
    # The server would stop Ray with its last client.
    server.data_servicer.num_clients += 1
    stack.callback(_stop, server, hub)
    yield hub


def _stop(server: Any, hub: Any) -> None:
  """Waits until no thread uses Ray, since a use after its shutdown ends the process."""
  # Sites get some seconds to hear of the end.
  server.grpc_server.stop(10).wait()
  server.stop(0)
  connection.import_ray().kill(hub)  # It ends the fetches that still wait.
  deadline = time.monotonic() + 15
  while time.monotonic() < deadline and (
    server.data_servicer.num_clients > 1
    or any(x.name == f'line {HEAD}' for x in threading.enumerate())
  ):
    time.sleep(0.02)


@contextlib.contextmanager
def connected(
  address: str, receive: Callable[..., object]
) -> Iterator[Line | None]:
  """Yields a site's line, or None if no head answers."""
  client = importlib.import_module('ray.util.client')
  grpc, line = importlib.import_module('grpc'), None
  channels = importlib.import_module('ray._private.grpc_utils')
  warnings.filterwarnings('ignore', 'More than 10MB of messages')
  client.ray.set_context(None)  # A new one, apart from any of the user's
  context = client.ray.get_context()
  try:
    # Ray Client would take a wrong token for a timeout.
    options = [('grpc.enable_http_proxy', 0)]
    with channels.init_grpc_channel(address, options) as channel:
      channel.unary_unary('/ray.rpc.RayletDriver/ClusterInfo')(b'', timeout=10)
    context.connect(
      address,
      connection_retries=1,
      ray_init_kwargs={'logging_level': 'CRITICAL'},
    )
    line = Line(context.get_actor(*_NAMES), uuid.uuid4().hex, receive, context)
  except (grpc.RpcError, OSError) as error:
    if getattr(error, 'code', str)() == grpc.StatusCode.UNAUTHENTICATED:
      raise ValueError(
        f'the head at {address} has another token: copy its ~/.ray/auth_token with `scp -p`'
      ) from None
  try:
    yield line
  finally:
    if line is not None:
      line.end(None)
    closing = threading.Thread(target=context.disconnect, daemon=True)
    closing.start()
    closing.join(5)  # On a dead link, it takes minutes.


def _hub_class() -> type:
  """Returns a local class, which Ray sends by value. So its process does not import JAX."""

  class Hub:
    def __init__(self):
      self.queues, self.reasons = {}, {}

    async def open(self, name):
      self.queues.setdefault(name, asyncio.PriorityQueue())

    async def post(self, name, piece):
      if name not in self.reasons:
        self.queues[name].put_nowait(piece)

    async def fetch(self, name):
      found, waiting = [], self.queues.get(name)
      with contextlib.suppress(TimeoutError):  # Small messages travel together.
        while waiting and (
          not found or found[-1][2:3] == (1,) and waiting.qsize()
        ):
          found.append(await asyncio.wait_for(waiting.get(), 10))
      return self.reasons.get(name, found)

    async def close(self, name, reason):
      self.reasons.setdefault(name, reason)
      if waiting := self.queues.pop(name, None):
        waiting.put_nowait((-1,))

  return Hub

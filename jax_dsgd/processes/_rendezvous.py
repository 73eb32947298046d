"""Finds out who is there before JAX connects the processes.

Process 0 listens at the coordinator's address. Each of the others connects,
sends one line of JSON about itself, and receives another with the verdict: an
error, which is the same on all processes, or an empty text. Then process 0
leaves the port to JAX. Other connections, such as health checks, are ignored.
"""

from __future__ import annotations

import collections
import contextlib
import itertools
import json
import selectors
import socket
import time
from collections.abc import Generator, Mapping

_MAX_LINE = 2**24  # bytes
_Address = tuple[str, int]


def split(name: str, address: str) -> _Address:
  """Returns the host and the port of an address.

  >>> split('coordinator', '[::1]:1234')
  ('::1', 1234)
  """
  host, _, port = str(address).rpartition(':')
  if not (host and port.isdecimal() and 0 < int(port) < 2**16):
    raise ValueError(
      f'start: {name} must be HOST:PORT or [IPV6]:PORT, got {address!r}'
    )
  return host.strip('[]'), int(port)


def join(address: _Address) -> str:
  """Returns an address as JAX needs it, with an IPv6 host in brackets."""
  host, port = address
  return f'[{host}]:{port}' if ':' in host else f'{host}:{port}'


def call(
  coordinator: str,
  count: int,
  index: int,
  facts: Mapping[str, str],
  seconds: float,
  *,
  rejoins: bool = False,
  bind: str | None = None,
) -> dict[int, socket.socket]:
  """Returns when all processes are there and agree.

  Args:
    coordinator: host:port of process 0.
    count: how many processes there are.
    index: which one this is.
    facts: what must be equal on all processes, by name.
    seconds: how long to wait.
    rejoins: whether to return as well if the program has already started.
    bind: host:port where process 0 listens; None for all interfaces.

  Returns:
    The open connections, by the index of the process at their other end.

  Raises:
    RuntimeError: saying who is missing, who was started twice, or who differs.
  """
  address = split('coordinator', coordinator)
  me = {
    'index': index,
    'host': socket.gethostname(),
    'facts': {name: str(value) for name, value in facts.items()},
  }
  if index != 0:
    return _report(address, me, seconds, rejoins)
  address = ('::', address[1])
  if bind:
    address = split('JAX_COORDINATOR_BIND_ADDRESS', bind)
  try:
    return _listen(address, count, me, seconds)
  except OSError as error:
    raise RuntimeError(
      f'process 0 cannot listen at {join(address)}: {error.strerror}'
    ) from error


def _bind(address: _Address) -> socket.socket:
  """Returns a listening socket. As in JAX, `::` includes IPv4."""
  host, port = address
  dualstack = host == '::' and socket.has_dualstack_ipv6()
  if host == '::' and not dualstack:
    host = '0.0.0.0'
  # IPv4 first: names have IPv6 addresses also where IPv6 is turned off.
  family, *_, place = min(
    socket.getaddrinfo(host, port, type=socket.SOCK_STREAM), key=lambda x: x[0]
  )
  return socket.create_server(
    place, family=family, backlog=socket.SOMAXCONN, dualstack_ipv6=dualstack
  )


def _listen(
  address: _Address, count: int, me: dict, seconds: float
) -> dict[int, socket.socket]:
  """Process 0: collects the reports, and sends the verdict to all."""
  reports = {}
  with contextlib.ExitStack() as stack:
    with (
      _bind(address) as server,
      contextlib.closing(_arrivals(server, seconds)) as arrivals,
    ):
      for connection, report in itertools.islice(arrivals, count - 1):
        reports[stack.enter_context(connection)] = report
    error = _find_error([me, *reports.values()], count, seconds)
    for connection in reports:
      with contextlib.suppress(OSError):
        connection.sendall(f'{json.dumps(error)}\n'.encode())
    if error:
      raise RuntimeError(error)
    stack.pop_all()
  return {report['index']: x for x, report in reports.items()}


def _arrivals(
  server: socket.socket, seconds: float
) -> Generator[tuple[socket.socket, dict]]:
  """Yields connections with their reports. None of them waits for another."""
  deadline = time.monotonic() + seconds
  lines: dict[socket.socket, bytearray] = {}
  selector = selectors.DefaultSelector()
  server.setblocking(False)
  selector.register(server, selectors.EVENT_READ, server)
  try:
    while (left := deadline - time.monotonic()) > 0:
      for key, _ in selector.select(min(left, 60)):
        if key.data is server:
          with contextlib.suppress(BlockingIOError, ConnectionError):
            connection, _ = server.accept()
            connection.settimeout(5)
            selector.register(connection, selectors.EVENT_READ, connection)
            lines[connection] = bytearray()
        elif _receive(key.data, lines[key.data]):
          selector.unregister(key.data)
          if report := _parse(lines.pop(key.data)):
            yield key.data, report
          else:
            key.data.close()
  finally:
    selector.close()
    for connection in lines:
      connection.close()


def _receive(connection: socket.socket, line: bytearray) -> bool:
  """Appends what has arrived to a line, and returns whether that has ended."""
  try:
    data = connection.recv(2**16)
  except OSError:
    return True
  line.extend(data)
  return not data or b'\n' in data or len(line) > _MAX_LINE


def _parse(line: bytearray) -> dict | None:
  """Returns the report in a line; None if it holds something else."""
  with contextlib.suppress(ValueError, RecursionError):
    match json.loads(line):
      case {'index': int(), 'host': str(), 'facts': dict(facts)} as report:
        if all(isinstance(value, str) for value in facts.values()):
          return report
  return None


def _report(
  address: _Address, me: dict, seconds: float, rejoins: bool
) -> dict[int, socket.socket]:
  """Every other process: reports to process 0, and raises its verdict."""
  deadline = time.monotonic() + seconds
  answer = 'nobody answers there'
  while (left := deadline - time.monotonic()) > 0:
    with contextlib.suppress(OSError), contextlib.ExitStack() as stack:
      connection = stack.enter_context(socket.create_connection(address, left))
      connection.sendall(f'{json.dumps(me)}\n'.encode())
      # Process 0 may have just begun to wait for those who are missing.
      connection.settimeout(seconds + 10)
      with connection.makefile('rb') as stream:
        reply = stream.readline(_MAX_LINE)
      if reply == b'""\n':
        stack.pop_all()
        return {0: connection}
      if reply.startswith(b'"') and reply.endswith(b'"\n'):
        raise RuntimeError(json.loads(reply))
      if reply:  # JAX's own service, or something else
        if rejoins:
          return {}
        answer = 'a program that has already started runs there'
    time.sleep(0.1)
  raise RuntimeError(
    f'process 0 must be at {join(address)}, but {answer} after {seconds:g} s'
  )


def _find_error(reports: list[dict], count: int, seconds: float) -> str:
  """Returns one line about the first thing that is wrong, '' if nothing is."""
  hosts = collections.defaultdict(list)
  for report in reports:
    hosts[report['index']].append(report['host'])
  for index, names in sorted(hosts.items()):
    if len(names) > 1:
      return (
        f'process {index} must be started once, got it on {" and ".join(names)}'
      )
  missing = [str(i) for i in range(count) if i not in hosts]
  if missing:
    return (
      f'{len(hosts)} of {count} processes are here; missing {", ".join(missing)} after '
      f'{seconds:g} s'
    )
  return _find_difference(reports)


def _find_difference(reports: list[dict]) -> str:
  """Returns one line about the first fact that differs between processes."""
  for name in sorted({name for report in reports for name in report['facts']}):
    by_value = collections.defaultdict(list)
    for report in sorted(reports, key=lambda report: report['index']):
      by_value[report['facts'].get(name)].append(str(report['index']))
    if len(by_value) > 1:
      values = (f'{value} on {", ".join(i)}' for value, i in by_value.items())
      return f'all processes must have the same {name}, got {"; ".join(values)}'
  return ''

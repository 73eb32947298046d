"""Connections that show process 0 which of the others have died.

The system closes the connection of a process that ends, however it ends. A
process that is only busy stays connected, even if it does not answer. These are
the connections of the roll call, so they need no port of their own.
"""

from __future__ import annotations

import socket
from collections.abc import Mapping

_CONNECTIONS: dict[int, socket.socket] = {}


def keep(connections: Mapping[int, socket.socket]) -> None:
  """Keeps connections, by the index of their other end, until the program ends."""
  for index, connection in connections.items():
    connection.setblocking(False)
    _CONNECTIONS[index] = connection


def closed() -> set[int]:
  """Returns the processes that were connected, and are not any more."""
  return {index for index, x in _CONNECTIONS.items() if _is_closed(x)}


def _is_closed(connection: socket.socket) -> bool:
  try:
    return not connection.recv(1)
  except BlockingIOError:
    return False  # It is open, and silent as always.
  except OSError:
    return True

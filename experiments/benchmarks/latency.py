"""A switch that delays every frame, for kernels without netem. `hosts` runs it.

Its arguments are the delay in seconds, and the names of TAP devices.
"""

from __future__ import annotations

import collections
import contextlib
import fcntl
import os
import select
import struct
import sys
import time
from collections.abc import Sequence

_TUNSETIFF = 0x400454CA
_TAP_WITHOUT_HEADER = 0x1002
_LARGEST_FRAME = 1 << 16


def relay(seconds: float, names: Sequence[str]) -> None:
  """Forwards frames by their addresses, until the process is killed."""
  ports = list(map(_opened, names))
  print('ready', flush=True)
  port_of: dict[bytes, int] = {}
  queue: collections.deque[tuple[float, int, bytes]] = collections.deque()
  while True:
    timeout = max(queue[0][0] - time.monotonic(), 0) if queue else None
    for port in select.select(ports, [], [], timeout)[0]:
      with contextlib.suppress(BlockingIOError):
        while frame := os.read(port, _LARGEST_FRAME):
          port_of[frame[6:12]] = port
          queue.append((time.monotonic() + seconds, port, frame))
    while queue and queue[0][0] <= time.monotonic():
      _, source, frame = queue.popleft()
      known = port_of.get(frame[:6])
      for port in {known} if known else set(ports) - {source}:
        with contextlib.suppress(OSError):  # Like a switch, it drops the frame.
          os.write(port, frame)


def _opened(name: str) -> int:
  port = os.open('/dev/net/tun', os.O_RDWR | os.O_NONBLOCK)
  request = struct.pack('16sH', name.encode(), _TAP_WITHOUT_HEADER)
  fcntl.ioctl(port, _TUNSETIFF, request)
  return port


if __name__ == '__main__':
  relay(float(sys.argv[1]), sys.argv[2:])

"""A Ray cluster with one site on each rate-limited host, and commands that train on it.

Run as a module, this is `ray` with the guard against cloud detection.
"""

from __future__ import annotations

import pathlib
import queue
import re
import secrets
import sys
import threading
import time
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from experiments.benchmarks import hosts as hosts_lib

_RAY_PORT = 6379
_PATIENCE = 600  # seconds without a line


class Line(NamedTuple):
  """A line of a command, with the time and the hosts' bytes when it came."""

  text: str
  seconds: float
  sent: Sequence[int]

  @property
  def step(self) -> int | None:
    """The step that it logs, if any."""
    found = re.search(r'step (\d+)/', self.text)
    return found and int(found[1])


class Command:
  """A Python command on a host, whose output is read line by line, and kept in a file."""

  def __init__(
    self,
    hosts: hosts_lib.Hosts,
    host: int,
    words: Sequence[str],
    log: pathlib.Path,
    environment: Mapping[str, str] | None = None,
  ):
    merged = ['sh', '-c', 'exec "$@" 2>&1', 'sh', *words]
    self.process = hosts.start(host, merged, environment or {})
    self._log = log
    self._lines: queue.Queue[Line | None] = queue.Queue()
    threading.Thread(target=self._read, args=[hosts], daemon=True).start()

  def next_line(self) -> Line | None:
    """Returns the next line; None once the command has ended well."""
    line = self._lines.get(timeout=_PATIENCE)
    if line is None and self.process.wait():
      raise ChildProcessError(f'a command has failed: see {self._log}')
    return line

  def _read(self, hosts: hosts_lib.Hosts) -> None:
    with self._log.open('a', buffering=1) as log:
      for text in self.process.stdout or ():
        log.write(text)
        sent = hosts.bytes_sent() if ' step ' in text else ()
        self._lines.put(Line(text, time.monotonic(), sent))
    self._lines.put(None)


class Cluster:
  """Host i is a node with the resource `site<i>`. Host 0 is also the head.

  Attributes:
    hosts: its machines.
    address: that of the head.
    resources: what each site requests.
    token: the variables with which nodes and drivers authenticate.
  """

  def __init__(
    self, hosts: hosts_lib.Hosts, folder: pathlib.Path, sessions: str
  ):
    self.hosts = hosts
    self._folder = folder
    self._sessions = sessions
    self.address = f'{hosts.addresses[0]}:{_RAY_PORT}'
    self.token = {
      'RAY_AUTH_MODE': 'token',
      'RAY_AUTH_TOKEN': secrets.token_hex(),
    }
    self.resources = [{f'site{i}': 1} for i in range(len(hosts.names))]

  def start(self, host: int) -> Command:
    """Starts the node of a host."""
    place = [f'--address={self.address}']
    if not host:
      place = ['--head', f'--port={_RAY_PORT}', f'--temp-dir={self._sessions}']
    words = [
      *(sys.executable, '-m', 'jax_dsgd.trainer', 'node', *place),
      f'--node-ip-address={self.hosts.addresses[host]}',
      f'--resources={{"site{host}": 1}}',
      '--num-cpus=0',
      '--object-store-memory=500000000',
    ]
    environment = self.token | {
      'RAY_worker_niceness': '0',
      'XDG_CACHE_HOME': f'{self._sessions}/disk{host}',
    }
    log = self._folder / f'node{host}.log'
    return Command(self.hosts, host, words, log, environment)

  def start_and_wait(self, hosts: Sequence[int]) -> None:
    """Starts some nodes, one after the other."""
    for host in hosts:
      node = self.start(host)
      while (line := node.next_line()) and 'runtime started' not in line.text:
        pass


if __name__ == '__main__':
  from ray.scripts import scripts

  from jax_dsgd import actors

  with actors.without_cloud_detection():
    scripts.main()

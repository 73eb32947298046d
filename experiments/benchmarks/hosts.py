"""Hosts on a slow network, as network namespaces of this machine.

Every host has one link to a common switch. The kernel limits its rate in both
directions, and counts its bytes.
"""

from __future__ import annotations

import contextlib
import json
import os
import pathlib
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

from experiments.benchmarks import latency

_SETTINGS = pathlib.Path('/etc/netns')
_SENT = pathlib.Path('/sys/class/net/eth0/statistics/tx_bytes')


def bytes_on_link() -> int:
  """Returns the bytes that this host has put on its link so far, headers included."""
  return int(_SENT.read_text())


def share_cores(host: int) -> None:
  """Binds this process, which is a host, to one core. Call it before threads start."""
  cores = sorted(os.sched_getaffinity(0))
  os.sched_setaffinity(0, {cores[host % len(cores)]})


def serve(make: Callable[..., Any]) -> None:
  """Makes a trainer from the first line of the input, and times a call per later line."""

  def answer(**fields):
    print('RESULT', json.dumps(fields), flush=True)

  trainer = make(**json.loads(sys.stdin.readline()))
  answer()
  for line in sys.stdin:
    arguments = json.loads(line)
    call = getattr(trainer, arguments.pop('call'))
    trainer.barrier()
    sent = bytes_on_link()
    cpu_start = time.process_time()
    start = time.perf_counter()
    value = call(**arguments)
    trainer.barrier()
    answer(
      value=value,
      seconds=time.perf_counter() - start,
      cpu_seconds=time.process_time() - cpu_start,
      bytes=bytes_on_link() - sent,
    )


class NotPermittedError(Exception):
  """This machine does not let the user make network namespaces."""


class Hosts:
  """Several hosts and a switch between them; `connected` makes and removes them."""

  def __init__(self, count: int):
    # Other runs on this machine have other names.
    name = f'host{os.getpid()}'
    self.names = [f'{name}-{i}' for i in range(count)]
    self.addresses = [f'10.77.0.{i + 1}' for i in range(count)]
    self.switch = f'{name}-switch'
    self.has_latency = False
    self._processes: list[subprocess.Popen[str]] = []

  def set_rate(self, mbit: float, first: int = 0) -> None:
    """Limits the links from host `first` on to so many megabits per second, in both directions."""
    # What may pass at once after a pause, in KB: more would hide whole messages.
    burst = max(16, round(0.128 * mbit))
    for i, name in enumerate(self.names[first:], first):
      for namespace, device in ((name, 'eth0'), (self.switch, f'port{i}')):
        _run(
          f'tc -n {namespace} qdisc replace dev {device} root '
          f'tbf rate {mbit}mbit burst {burst}kb latency 100ms'
        )

  def add_latency(self, milliseconds: float) -> None:
    """Delays every round trip between two hosts by so long, from now on."""
    self.has_latency = True
    taps = [f'tap{i}' for i in range(len(self.names))]
    for i, tap in enumerate(taps):
      # Each port gets a bridge of its own, and the relay joins these.
      _run(f'ip -n {self.switch} tuntap add mode tap {tap}')
      _run(f'ip -n {self.switch} link add bridge{i} up type bridge')
      for device in (tap, f'port{i}'):
        _run(f'ip -n {self.switch} link set {device} master bridge{i} up')
    relay = [sys.executable, latency.__file__, str(milliseconds / 2000), *taps]
    command = ['ip', 'netns', 'exec', self.switch, *relay]
    process = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)
    self._processes.append(process)
    if not (process.stdout and process.stdout.readline()):
      raise NotPermittedError('latency needs /dev/net/tun')

  def use_jumbo_frames(self) -> None:
    """Gives all links frames of 9,000 bytes, so that the relay of `add_latency` keeps up."""
    for namespace in (self.switch, *self.names):
      for link in json.loads(_run(f'ip -n {namespace} -json link show')):
        if link['ifname'] != 'lo':
          _run(f'ip -n {namespace} link set {link["ifname"]} mtu 9000')

  def start(
    self, host: int, command: Sequence[str], environment: Mapping[str, str]
  ) -> subprocess.Popen[str]:
    """Starts a command on a host, with pipes to its input and from its output."""
    process = subprocess.Popen(
      ['ip', 'netns', 'exec', self.names[host], *command],
      env={**os.environ, **environment},
      stdin=subprocess.PIPE,
      stdout=subprocess.PIPE,
      text=True,
    )
    self._processes.append(process)
    return process

  def set_link(self, host: int, *, is_up: bool) -> None:
    """Cuts the link of a host, or mends it."""
    _run(f'ip -n {self.switch} link set port{host} {"up" if is_up else "down"}')

  def bytes_sent(self) -> list[int]:
    """Returns what each host has put on its link, as its port of the switch counts it."""
    ports = json.loads(_run(f'ip -n {self.switch} -json -stats link show'))
    by_name = {x['ifname']: x['stats64']['rx']['bytes'] for x in ports}
    return [by_name[f'port{i}'] for i in range(len(self.names))]

  def processes(self, host: int) -> list[int]:
    """Returns the ids of the processes of a host."""
    return list(map(int, _run(f'ip netns pids {self.names[host]}').split()))

  def kill(self, host: int) -> None:
    """Ends every process of a host, as a preemption does."""
    for pid in self.processes(host):
      with contextlib.suppress(ProcessLookupError):
        os.kill(pid, signal.SIGKILL)

  def make(self) -> None:
    """Makes the hosts, the switch and the links."""
    _run(f'ip netns add {self.switch}')
    _run(f'ip -n {self.switch} link add bridge type bridge')
    _run(f'ip -n {self.switch} link set bridge up')
    for i, (name, address) in enumerate(
      zip(self.names, self.addresses, strict=True)
    ):
      _run(f'ip netns add {name}')
      self._write_names(i)
      _run(
        f'ip link add port{i} netns {self.switch} '
        f'type veth peer name eth0 netns {name}'
      )
      _run(f'ip -n {self.switch} link set port{i} master bridge up')
      _run(f'ip -n {name} addr add {address}/24 dev eth0')
      _run(f'ip -n {name} link set lo up')
      _run(f'ip -n {name} link set eth0 up')

  def _write_names(self, host: int) -> None:
    """Gives a host the names of all: without them each connection waits for a DNS server."""
    folder = _SETTINGS / self.names[host]
    folder.mkdir(parents=True)
    lines = ['127.0.0.1 localhost']
    # Gloo listens at the address of the own host name.
    lines.append(f'{self.addresses[host]} {socket.gethostname()}')
    for name, address in zip(self.names, self.addresses, strict=True):
      lines.append(f'{address} {name}')
    (folder / 'hosts').write_text('\n'.join(lines) + '\n')
    (folder / 'resolv.conf').write_text('nameserver 127.0.0.1\n')

  def remove(self) -> None:
    """Ends the processes, and removes what `make` made, also if it ended early."""
    for process in self._processes:
      process.kill()
    for host in range(len(self.names)):
      with contextlib.suppress(NotPermittedError):
        self.kill(host)
    for process in self._processes:
      process.communicate()
    for name in [*self.names, self.switch]:
      with contextlib.suppress(NotPermittedError):
        _run(f'ip netns del {name}')
      for file in (_SETTINGS / name).glob('*'):
        file.unlink()
      with contextlib.suppress(OSError):
        (_SETTINGS / name).rmdir()
    # Not if somebody else has settings there
    with contextlib.suppress(OSError):
      _SETTINGS.rmdir()


@contextlib.contextmanager
def connected(count: int) -> Iterator[Hosts]:
  """Makes hosts, and removes them at the end, also after an error or SIGTERM.

  Raises:
    NotPermittedError: without root, `ip` or `tc`, or in a container that allows
      no namespaces.
  """
  hosts = Hosts(count)
  on_terminate = signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
  on_interrupt = signal.getsignal(signal.SIGINT)
  try:
    hosts.make()
    hosts.set_rate(1000)
    yield hosts
  finally:
    # A second signal must not interrupt the end.
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    hosts.remove()
    signal.signal(signal.SIGTERM, on_terminate)
    signal.signal(signal.SIGINT, on_interrupt)


def _run(command: str) -> str:
  """Runs a command and returns its output."""
  try:
    result = subprocess.run(
      command.split(), capture_output=True, text=True, check=True
    )
  except (OSError, subprocess.CalledProcessError) as error:
    reason = getattr(error, 'stderr', None) or str(error)
    raise NotPermittedError(
      'network namespaces need root, and ip and tc (the package iproute2): '
      f'{command!r} failed: {reason.strip()}'
    ) from error
  return result.stdout

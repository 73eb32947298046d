"""Hosts that can only dial out, connected by the WireGuard recipe of docs/sites.md.

The first host is the hub. Each other one is behind a router that translates its address and
drops incoming connections. They all have the same private address, and a route only to the hub.
This needs nftables, wireguard-tools, and wireguard-go if the kernel has no WireGuard.
"""

from __future__ import annotations

import contextlib
import os
import pathlib
import subprocess
from collections.abc import Iterator

from experiments.benchmarks import hosts as hosts_lib

_ROUTER = """
ip link add lan type veth peer name eth0 netns {site}
ip addr add 192.168.1.1/24 dev lan
ip link set lan up
echo 1 > /proc/sys/net/ipv4/ip_forward
ip -n {site} addr add 192.168.1.10/24 dev eth0
ip -n {site} link set eth0 up
ip -n {site} link set lo up
ip -n {site} route add {hub} via 192.168.1.1
"""
_RULES = """table ip router {
  chain out { type nat hook postrouting priority 100; oifname eth0 masquerade random; }
  chain through { type filter hook forward priority 0; iifname eth0 ct state new drop; }
}
"""
_HUB = """ListenPort = 51820
PostUp = echo 1 > /proc/sys/net/ipv4/conf/%i/forwarding
"""
_SITE = """[Peer]
PublicKey = {key}
Endpoint = {hub}:51820
AllowedIPs = 10.0.0.0/24
PersistentKeepalive = 25
"""


class BehindNat(hosts_lib.Hosts):
  """Hosts with the addresses of the VPN. The public hosts become their hub and routers."""

  def __init__(self, public: hosts_lib.Hosts, folder: str):
    count = len(public.names)
    super().__init__(count)
    self._public = public
    self._tunnels: set[int] = set()  # the processes of wireguard-go
    self._files = [
      pathlib.Path(folder, f'wg{os.getpid()}x{i}.conf') for i in range(count)
    ]
    self.names[1:] = [f'{x}-lan' for x in public.names[1:]]
    self.addresses = [f'10.0.0.{i + 1}' for i in range(count)]

  def make(self) -> None:
    """Makes the private networks, and the tunnels."""
    hub = self._public.addresses[0]
    for i, name in enumerate(self.names[1:], 1):
      subprocess.run(['ip', 'netns', 'add', name], check=True)
      self._write_names(i)
      _shell(self._public.names[i], _ROUTER.format(site=name, hub=hub))
      _shell(self._public.names[i], 'nft -f -', _RULES)

    private_keys = [_shell(x, 'wg genkey') for x in self.names]
    keys = [_shell(self.names[0], 'wg pubkey', x) for x in private_keys]
    peers = ''.join(
      f'[Peer]\nPublicKey = {key}\nAllowedIPs = {address}/32\n'
      for key, address in zip(keys[1:], self.addresses[1:], strict=True)
    )
    for i, file in enumerate(self._files):
      text = f'[Interface]\nPrivateKey = {private_keys[i]}\nAddress = {self.addresses[i]}/24\n'
      text += _SITE.format(key=keys[0], hub=hub) if i else _HUB + peers
      file.write_text(text)
      _shell(self.names[i], f'wg-quick up {file}')
      self._tunnels.update(self.processes(i))

  def processes(self, host: int) -> list[int]:
    """Returns the processes of a host. Its tunnel outlives a preemption."""
    return [x for x in super().processes(host) if x not in self._tunnels]

  def change_address(self, host: int) -> None:
    """Gives the router of a host another public address."""
    network = self._public.addresses[host].rpartition('.')[0]
    script = (
      f'ip addr flush dev eth0; ip addr add {network}.{100 + host}/24 dev eth0'
    )
    _shell(self._public.names[host], script)

  def remove(self) -> None:
    """Ends the tunnels, and removes the hosts."""
    for name, file in zip(self.names, self._files, strict=True):
      with contextlib.suppress(hosts_lib.NotPermittedError):
        _shell(name, f'wg-quick down {file}')
    self._tunnels.clear()
    super().remove()


@contextlib.contextmanager
def connected(public: hosts_lib.Hosts, folder: str) -> Iterator[BehindNat]:
  """Puts all hosts but the first behind NAT. Their keys are kept in the folder."""
  hosts = BehindNat(public, folder)
  try:
    hosts.make()
    yield hosts
  finally:
    hosts.remove()


def _shell(namespace: str, script: str, text: str = '') -> str:
  """Runs a script with some input, and returns its output."""
  words = ['ip', 'netns', 'exec', namespace, 'sh', '-ec', script]
  done = subprocess.run(words, input=text, text=True, capture_output=True)
  if done.returncode:
    reason = ' '.join(done.stderr.split())
    raise hosts_lib.NotPermittedError(
      f'NAT needs nftables and WireGuard: {reason}'
    )
  return done.stdout.strip()

"""Keeps the Ray node of this machine alive, through outages and restarts of the head.

Ray ends a node that has lost the head for about a minute. This command starts it again,
until it is stopped. It takes the flags of `ray start`:

  jax-dsgd node --head --node-ip-address=10.0.0.1
  jax-dsgd node --address=10.0.0.1:6379 --node-ip-address=10.0.0.2

Its nodes have no dashboard, report no usage, and ask no cloud where they run.
"""

from __future__ import annotations

import argparse
import getpass
import importlib
import importlib.util
import os
import shlex
import signal
import subprocess
import sys
import threading
from collections.abc import Sequence
from unittest import mock

from jax_dsgd import actors

# The default and the help of each flag
FLAGS = {
  'service': (
    False,
    'Print a systemd unit that runs this command at each boot, and exit.',
  )
}

_PAUSE = 5.0  # seconds between two nodes
_WRONG_FLAG = 2  # the exit status of `ray start`
_SERVICE = """\
[Unit]
Description=Ray node for jax-dsgd
Wants=network-online.target
After=network-online.target

[Service]
User={user}
{environment}ExecStart={command}
Restart=on-failure
RestartPreventExitStatus={wrong_flag}
LimitNOFILE=65536

[Install]
WantedBy=multi-user.target"""


def service(words: Sequence[str]) -> str:
  """Returns a systemd unit that runs this command with some flags of `ray start`."""
  command = [sys.executable, '-m', 'jax_dsgd.trainer', 'node', *words]
  # The token itself stays in its file, since everybody can read a unit.
  names = ('RAY_AUTH_MODE', 'RAY_AUTH_TOKEN_PATH')
  settings = [f'{x}={os.environ[x]}' for x in names if x in os.environ]
  return _SERVICE.format(
    user=getpass.getuser(),
    environment=''.join(f'Environment={_quoted([x])}\n' for x in settings),
    command=_quoted(command).replace('$', '$$'),
    wrong_flag=_WRONG_FLAG,
  )


def supervise(words: Sequence[str]) -> int:
  """Starts one node after the other until a signal comes; returns the exit status."""
  if '--head' in words:
    words = [*words, '--include-dashboard=false', '--disable-usage-stats']
  command = [sys.executable, '-u', '-m', __name__, 'start', '--block', *words]
  environment = os.environ | {'RAY_USAGE_STATS_ENABLED': '0'}
  stops = threading.Event()
  for number in (signal.SIGINT, signal.SIGTERM):
    signal.signal(number, lambda *_: stops.set())
  while not stops.is_set():
    with subprocess.Popen(command, env=environment) as node:
      while node.poll() is None and not stops.wait(0.5):
        pass
      node.terminate()
    if node.returncode == _WRONG_FLAG:
      return _WRONG_FLAG
    if not stops.is_set():
      print(
        f'the Ray node has ended, and starts again in {_PAUSE:g} s', flush=True
      )
      stops.wait(_PAUSE)
  return 0


def main() -> None:
  """Parses the command line, and supervises the node or prints its service."""
  parser = argparse.ArgumentParser(
    prog='jax-dsgd node',
    description=__doc__,
    formatter_class=argparse.RawDescriptionHelpFormatter,
    allow_abbrev=False,
  )
  parser.add_argument(
    '--service', action='store_true', help=FLAGS['service'][1]
  )
  arguments, words = parser.parse_known_args()
  if not {'--head', '--address'} & {x.partition('=')[0] for x in words}:
    sys.exit('error: node needs --head, or the --address=HOST:PORT of the head')
  if arguments.service:
    print(service(words))
  elif importlib.util.find_spec('ray') is None:
    sys.exit("error: ray is not installed: pip install 'jax-dsgd[async]'")
  else:
    sys.exit(supervise(words))


def _quoted(words: Sequence[str]) -> str:
  """Returns words as systemd reads them: as a shell does, but with specifiers and escapes."""
  return shlex.join(words).replace('\\', '\\\\').replace('%', '%%')


def _run_ray() -> None:
  """Runs `ray` with the arguments of this process."""
  node = importlib.import_module('ray._private.node').Node
  dead_processes = node.dead_processes

  def ending(self):
    # `ray start --block` would outlive a raylet that has ended gracefully.
    dead = dead_processes(self)
    if any(name in ('raylet', 'gcs_server') for name, _ in dead):
      sys.exit(1)
    return dead

  with (
    actors.without_cloud_detection(),
    mock.patch.object(node, 'dead_processes', ending),
  ):
    importlib.import_module('ray.scripts.scripts').main()


if __name__ == '__main__':
  _run_ray()

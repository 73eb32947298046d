"""Keeps a command alive, and writes the systemd unit that starts it at each boot."""

from __future__ import annotations

import argparse
import getpass
import os
import shlex
import signal
import subprocess
import sys
import threading
from collections.abc import Collection, Mapping, Sequence

FLAGS = {
  'service': (
    False,
    'Print a systemd unit that runs this command at each boot, and exit.',
  )
}

_PAUSE = 5.0  # seconds between two starts
# The token itself stays in its file, since everybody can read a unit.
_VARIABLES = (
  'RAY_AUTH_MODE',
  'RAY_AUTH_TOKEN_PATH',
  'RAY_USE_TLS',
  'RAY_TLS_SERVER_CERT',
  'RAY_TLS_SERVER_KEY',
  'RAY_TLS_CA_CERT',
)
_UNIT = """\
[Unit]
Description={description}
Wants=network-online.target
After=network-online.target{after}

[Service]
User={user}
{lines}ExecStart={command}
Restart=on-failure
RestartPreventExitStatus={final}
LimitNOFILE=65536

[Install]
WantedBy=multi-user.target"""


def parse(name: str, description: str | None) -> tuple[bool, list[str]]:
  """Returns whether the command line has `--service`, and its other words."""
  parser = argparse.ArgumentParser(
    prog=f'jax-dsgd {name}',
    description=description,
    formatter_class=argparse.RawDescriptionHelpFormatter,
    allow_abbrev=False,
  )
  parser.add_argument(
    '--service', action='store_true', help=FLAGS['service'][1]
  )
  arguments, words = parser.parse_known_args()
  return arguments.service, words


def unit(
  description: str, words: Sequence[str], final: int, *settings: str
) -> str:
  """Returns a unit that runs `jax-dsgd` with some words, until it ends well or with `final`."""
  command = [sys.executable, '-m', 'jax_dsgd.trainer', *words]
  variables = [f'{x}={os.environ[x]}' for x in _VARIABLES if x in os.environ]
  lines = [*(f'Environment={_quoted([x])}' for x in variables), *settings]
  return _UNIT.format(
    description=description,
    # systemd stops the node last, so a driver can still save.
    after=' jax-dsgd-node.service' * (words[0] != 'node'),
    user=getpass.getuser(),
    lines=''.join(f'{x}\n' for x in lines),
    command=_quoted(command).replace('$', '$$'),
    final=final,
  )


def supervise(
  name: str,
  command: Sequence[str],
  final: Collection[int],
  variables: Mapping[str, str],
) -> int:
  """Repeats a command until it ends with a final status, which it returns, or a signal comes."""
  stops = threading.Event()
  for number in (signal.SIGINT, signal.SIGTERM):
    signal.signal(number, lambda *_: stops.set())
  while not stops.is_set():
    with subprocess.Popen(command, env=os.environ | variables) as process:
      while process.poll() is None and not stops.wait(0.5):
        pass
      process.terminate()
    if process.returncode in final:
      return process.returncode
    if not stops.is_set():
      print(f'{name} has ended, and starts again in {_PAUSE:g} s', flush=True)
      stops.wait(_PAUSE)
  return 0


def _quoted(words: Sequence[str]) -> str:
  """Returns words as systemd reads them: as a shell does, but with specifiers and escapes."""
  return shlex.join(words).replace('\\', '\\\\').replace('%', '%%')

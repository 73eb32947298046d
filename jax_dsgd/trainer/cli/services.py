"""Keeps a command alive, and writes the systemd unit that starts it at each boot."""

from __future__ import annotations

import argparse
import getpass
import os
import re
import shlex
import signal
import subprocess
import sys
import threading
from collections.abc import Collection, Iterator, Mapping, Sequence

from jax_dsgd.trainer.cli import status

FLAGS = {
  'service': (
    False,
    'Print a systemd unit that runs this command at each boot, and exit.',
  )
}

_PAUSE = 5.0  # seconds between two starts
_VARIABLES = re.compile(
  r'(RAY|JAX|XLA|HF|CUDA|NCCL|TPU|LIBTPU)_\w+|XDG_CACHE_HOME|TMPDIR|PYTHONPATH|LD_LIBRARY_PATH'
)
_PATHS = re.compile(
  r'.*(HOME|DIR|PATH|_CACHE|DSGD_DATA|SITE_COPIES|CERT|SERVER_KEY)'
)
_SWITCHES = ('0', '1', 'false', 'true', 'off')
# Everybody can read a unit and a command line. This matches a variable, a flag or a key of a
# dict that names a secret, and a URL with a password or a query.
_SECRETS = re.compile(
  r'(TOKEN|HEADERS|(?<!SERVER)_KEY)=|://[^/]*@|https?://\S*\?\S*=|\bhf_[A-Za-z]{30}'
  r'|(?i:password|secret|(api|access|secret|private)[_-]?key|(\b|(hf|hub|auth|access|api)_)token)'
  r"""['"]? *[=:]"""
)
_UNIT = """\
[Unit]
Description={description}
Wants=network-online.target
After=network-online.target{after}

[Service]
User={user}
WorkingDirectory={folder}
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
  for word, value in zip(words, [*words[1:], ''], strict=False):
    is_split = word.startswith('-') and '=' not in word
    if _SECRETS.search(f'{word}={value}' if is_split else word):
      flag = word.partition('=')[0] if word.startswith('-') else 'an argument'
      sys.exit(f'error: {flag} shows a secret to all users: use a variable')
  return arguments.service, words


def unit(
  description: str, words: Sequence[str], final: int, *settings: str
) -> str:
  """Returns a unit that runs `jax-dsgd` with some words, until it ends well or with `final`."""
  command = [sys.executable, '-m', 'jax_dsgd.trainer', *words]
  lines = [*(f'Environment={_quoted([x])}' for x in _variables()), *settings]
  return _UNIT.format(
    description=description,
    # systemd stops the node last, so a driver can still save.
    after=' jax-dsgd-node.service' * (words[0] != 'node'),
    user=getpass.getuser(),
    folder=os.getcwd().replace('%', '%%'),
    lines=''.join(f'{x}\n' for x in lines),
    command=_quoted(command).replace('$', '$$'),
    final=final,
  )


def supervise(
  name: str,
  command: Sequence[str],
  final: Collection[int],
  variables: Mapping[str, str],
  stopped: int = status.STOPPED,
) -> int:
  """Repeats a command, and returns its first final status, or `stopped` after a signal."""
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
  return stopped


def _variables() -> Iterator[str]:
  """Yields the `NAME=value` that a service keeps, with absolute paths."""
  for name in sorted(filter(_VARIABLES.fullmatch, os.environ)):
    value = os.environ[name]
    is_local = value and '://' not in value and value.lower() not in _SWITCHES
    if _PATHS.fullmatch(name) and is_local:
      parts = value.split(os.pathsep) if name.endswith('PATH') else [value]
      parts = [os.path.abspath(os.path.expanduser(x)) for x in parts]
      value = os.pathsep.join(parts)
    if _SECRETS.search(f'{name}={value}'):
      print(f'warning: the unit omits the secret {name}', file=sys.stderr)
    else:
      yield f'{name}={value}'


def _quoted(words: Sequence[str]) -> str:
  """Returns words as systemd reads them: as a shell does, but with specifiers and escapes."""
  escapes = str.maketrans({'\\': r'\\', '%': '%%', '\n': r'\n'})
  return shlex.join(words).translate(escapes)

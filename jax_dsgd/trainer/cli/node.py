"""Keeps the Ray node of this machine alive, through outages and restarts of the head.

Ray ends a node that has lost the head for about a minute. This command starts it again,
until it is stopped. It takes the flags of `ray start`:

  jax-dsgd node --head --node-ip-address=10.0.0.1
  jax-dsgd node --address=10.0.0.1:6379 --node-ip-address=10.0.0.2

Its nodes have neither a dashboard nor Ray Client, report no usage, and ask no cloud where they run.
"""

from __future__ import annotations

import importlib
import importlib.metadata
import importlib.util
import os
import pathlib
import re
import sys
from collections.abc import Iterator, Sequence
from unittest import mock

from jax_dsgd import actors
from jax_dsgd.trainer.cli import services

# The default and the help of each flag
FLAGS = services.FLAGS

_WRONG_FLAG = 2  # the exit status of `ray start`, after which no restart helps
# The versions of Ray that brought tokens, and that made them the default
_TOKENS_SINCE, _DEFAULT_SINCE = (2, 52), (2, 61)
_NO_TOKEN = (
  'error: Ray needs a token, and finds none: run `ray get-auth-token --generate` on the head, and '
  'copy its ~/.ray/auth_token to every other machine'
)


def service(words: Sequence[str]) -> str:
  """Returns a systemd unit that runs this command with some flags of `ray start`."""
  return services.unit('Ray node for jax-dsgd', ['node', *words], _WRONG_FLAG)


def supervise(words: Sequence[str]) -> int:
  """Starts one node after the other until a signal comes; returns the exit status."""
  if '--head' in words:
    words = [*words, '--include-dashboard=false', '--disable-usage-stats']
  command = [sys.executable, '-u', '-m', __name__, 'start', '--block', *words]
  variables = {'RAY_USAGE_STATS_ENABLED': '0'}
  return services.supervise('the Ray node', command, [_WRONG_FLAG], variables)


def main() -> None:
  """Parses the command line, and supervises the node or prints its service."""
  is_service, words = services.parse('node', __doc__)
  if not {'--head', '--address'} & {x.partition('=')[0] for x in words}:
    sys.exit('error: node needs --head, or the --address=HOST:PORT of the head')
  has_ray = importlib.util.find_spec('ray') is not None
  for text in _risks(words) if has_ray else ():
    print(f'warning: {text}', file=sys.stderr, flush=True)
  if is_service:
    print(service(words))
  elif not has_ray:
    sys.exit("error: ray is not installed: pip install 'jax-dsgd[async]'")
  else:
    sys.exit(supervise(words))


def _risks(words: Sequence[str]) -> Iterator[str]:
  """Yields the ways in which strangers could run code on this node."""
  version = importlib.metadata.version('ray')
  number = tuple(map(int, version.split('.')[:2]))
  default = 'token' if number >= _DEFAULT_SINCE else ''
  has_token = os.environ.get('RAY_AUTH_MODE', default).lower() == 'token'
  # Without this variable, Ray takes the machine's address in place of loopback.
  is_open = os.environ.get(
    'RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER'
  ) != '0' or re.search(
    r'--node-ip-address[= ](?!127\.|localhost|::1\b)', ' '.join(words)
  )
  anyone = 'anyone who reaches its ports can run code on every site'
  if number < _TOKENS_SINCE:
    if is_open or has_token:
      yield f"Ray {version} has no tokens, so {anyone}: pip install 'ray>=2.52'"
  elif is_open and not has_token:
    yield (
      f'this node listens beyond loopback, and without a token {anyone}: run '
      '`ray get-auth-token --generate`, and set RAY_AUTH_MODE=token'
    )
  path = os.environ.get('RAY_AUTH_TOKEN_PATH') or '~/.ray/auth_token'
  file = pathlib.Path(path).expanduser()
  if file.is_file() and file.stat().st_mode & 0o044:
    yield f'other users of this machine can read the token: chmod 600 {file}'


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

  flags = dict(re.findall(r'--(\S*address)[= ](\S+)', ' '.join(sys.argv)))
  address = flags.get('address', '')
  if own := flags.get('node-ip-address'):
    address = f'[{own}]:6379' if ':' in own else f'{own}:6379'
  with (
    actors.without_cloud_detection(address),
    mock.patch.object(node, 'dead_processes', ending),
    # Ray Client runs the code of whoever connects, and no flag turns it off.
    mock.patch.object(node, 'start_ray_client_server'),
  ):
    scripts = importlib.import_module('ray.scripts.scripts')
    try:
      scripts.ensure_token_if_auth_enabled(create_token_if_missing=False)
    except Exception as error:
      # Other errors, as of a Ray without that function, are left to `ray start`.
      if type(error).__name__ == 'AuthenticationError':
        print(_NO_TOKEN, file=sys.stderr)
        sys.exit(_WRONG_FLAG)
    scripts.main()


if __name__ == '__main__':
  _run_ray()

"""Keeps the Ray node of this machine alive, through outages and restarts of the head.

Ray ends a node that has lost the head for about a minute. This command starts it again,
until it is stopped. It takes the flags of `ray start`:

  jax-dsgd node --head --node-ip-address=10.0.0.1
  jax-dsgd node --address=10.0.0.1:6379 --node-ip-address=10.0.0.2

The head writes a token to ~/.ray/auth_token. Copy that file to the other machines with `scp -p`.
The nodes have neither a dashboard nor Ray Client, report no usage, and ask no cloud where they run.
"""

from __future__ import annotations

import importlib
import importlib.util
import re
import sys
from collections.abc import Sequence
from unittest import mock

from jax_dsgd import actors
from jax_dsgd._internal import ray_token
from jax_dsgd.trainer.cli import services

# The default and the help of each flag
FLAGS = services.FLAGS

_WRONG_FLAG = 2  # the exit status of `ray start`, after which no restart helps


def supervise(words: Sequence[str]) -> int:
  """Starts one node after the other until a signal comes; returns the exit status."""
  try:
    variables = ray_token.variables(is_head='--head' in words)
  except ValueError as error:
    print(f'error: {error}', file=sys.stderr)
    return _WRONG_FLAG
  if '--head' in words:
    words = [*words, '--include-dashboard=false', '--disable-usage-stats']
  command = [sys.executable, '-u', '-m', __name__, 'start', '--block', *words]
  variables['RAY_USAGE_STATS_ENABLED'] = '0'
  name = 'the Ray node'
  return services.supervise(name, command, [_WRONG_FLAG], variables, stopped=0)


def main() -> None:
  """Parses the command line, and supervises the node or prints its service."""
  is_service, words = services.parse('node', __doc__)
  if not {'--head', '--address'} & {x.partition('=')[0] for x in words}:
    sys.exit('error: node needs --head, or the --address=HOST:PORT of the head')
  if is_service:
    print(services.unit('Ray node for jax-dsgd', ['node', *words], _WRONG_FLAG))
  elif importlib.util.find_spec('ray') is None:
    sys.exit("error: ray is not installed: pip install 'jax-dsgd[async]'")
  else:
    sys.exit(supervise(words))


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
    importlib.import_module('ray.scripts.scripts').main()


if __name__ == '__main__':
  _run_ray()

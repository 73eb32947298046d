"""The config values and files of earlier releases, in today's terms."""

from __future__ import annotations

import os
import pathlib
from collections.abc import Callable, Mapping
from typing import Any

from jax_dsgd._internal.formats import deprecation

_RUNTIMES = {'simulate': 'emulate', 'spread': 'emulate_on_mesh'}
_ALGORITHMS = {'dgs_sgd': 'synchronous_dgs'}
# Algorithm -> its renamed arguments.
ARGUMENTS = {
  'local_sgd': {'at_meeting': 'on_sync'},
  'slow_mo': {'at_meeting': 'on_sync'},
}
# Removed config -> the module with its values, and the config to use instead.
FILES = {
  'configs.compression': (
    'experiments.compat.compression_config',
    'shakespeare',
  ),
  'configs.launch.asynchronous': ('configs.asynchronous', 'asynchronous'),
}


def upgrade(settings: Mapping[str, Any]) -> dict[str, Any]:
  """Returns a config with today's names, without a warning. The argument does not change."""
  return _upgrade(settings, lambda old, new: None)


def upgrade_and_warn(settings: Mapping[str, Any]) -> dict[str, Any]:
  """Like `upgrade`, with a warning for each old name."""
  return _upgrade(settings, deprecation.warn)


def _upgrade(
  settings: Mapping[str, Any], report: Callable[[str, str], None]
) -> dict[str, Any]:
  """Leaves malformed values as they are, for the checks of the config to name."""
  upgraded = dict(settings)
  runtime = str(settings.get('runtime'))
  if runtime in _RUNTIMES:
    upgraded['runtime'] = _RUNTIMES[runtime]
    report(f'config.runtime={runtime!r}', repr(_RUNTIMES[runtime]))

  if isinstance(settings.get('algorithm'), Mapping):
    algorithm = upgraded['algorithm'] = dict(settings['algorithm'])
    name = str(algorithm.get('name'))
    if name in _ALGORITHMS:
      algorithm['name'] = _ALGORITHMS[name]
      report(f'config.algorithm.name={name!r}', repr(_ALGORITHMS[name]))
    for old, new in ARGUMENTS.get(name, {}).items():
      if old in algorithm and new not in algorithm:
        algorithm[new] = algorithm.pop(old)
        report(f'config.algorithm.{old}', new)
  return upgraded


def current_file(path: str) -> str:
  """Returns the substitute for a config file that this checkout once had; else the path."""
  for old, (module, replacement) in FILES.items():
    if os.path.realpath(path) == _file_of(old) and not os.path.exists(path):
      deprecation.warn(f'--config={path}', f'--config={replacement}')
      return _file_of(module)
  return path


def _file_of(module: str) -> str:
  checkout = pathlib.Path(__file__).resolve().parents[3]
  return f'{checkout.joinpath(*module.split("."))}.py'

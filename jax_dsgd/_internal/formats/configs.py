"""The config values and files of earlier releases, in today's terms."""

from __future__ import annotations

import json
import os
import pathlib
import re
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
_OPTAX_MUON = 'optax.contrib:muon'
_METHOD_FIELDS = ('algorithm', 'method')
# What a variant of `async_local_sgd` has had: nothing in release 0.2.0, the paper's
# grace period in 0.3.0, and the defaults today.
_GRACE_POLICIES = {
  'grace': ((None, 0.0, 0.5), (None, 0.0, 3.5)),
  'least': ((None, 5, 3),),
}
_GRACE_STEPS = ((262, 276), (146, 140))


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
    # Up to release 0.6.0, every variant of `base.methods` took a gain.
    if name == 'quantized_all_reduce' and 'gain' in algorithm:
      del algorithm['gain']
      report(f'config.algorithm.gain of {name}', 'none, since it is ignored')
  return upgraded


def with_optax_muon(settings: Mapping[str, Any]) -> dict[str, Any]:
  """Returns a config in which `muon` has optax's choice of leaves, as up to release 0.2.0."""

  def rename(value):
    if isinstance(value, list | tuple):
      return type(value)(map(rename, value))
    if not isinstance(value, Mapping):
      return value
    renamed = {key: rename(x) for key, x in value.items()}
    if value.get('name') == 'muon':
      renamed['name'] = _OPTAX_MUON
    return renamed

  methods = {x: rename(settings[x]) for x in _METHOD_FIELDS if x in settings}
  return {**settings, **methods}


def as_stored(
  settings: Mapping[str, Any], saved: Mapping[str, Any]
) -> dict[str, Any]:
  """Returns a config with a stored run's values, where releases read one command differently.

  Malformed values are left to the checks of the config.
  """
  result = dict(settings)
  methods = json.dumps([saved.get(x) for x in _METHOD_FIELDS])
  if f'"{_OPTAX_MUON}"' in methods and '"muon"' not in methods:
    result = with_optax_muon(settings)
  if _is_async_local_sgd(settings) and _is_async_local_sgd(saved):
    result |= _stored_grace(settings, saved)
  return result


def _is_async_local_sgd(settings: Mapping[str, Any]) -> bool:
  cluster = settings.get('cluster')
  return (
    isinstance(cluster, Mapping)
    and isinstance(settings.get('policy'), Mapping)
    and os.path.basename(str(cluster.get('path'))) == 'async_local_sgd.yaml'
  )


def _stored_grace(
  settings: Mapping[str, Any], saved: Mapping[str, Any]
) -> dict[str, Any]:
  """Returns the policy and the steps of a run that differs in its shipped grace period."""

  def is_among(groups, first, second):
    return any(first in group and second in group for group in groups)

  policy = dict(settings['policy'])
  for name, groups in _GRACE_POLICIES.items():
    if is_among(groups, policy.get(name), saved['policy'].get(name)):
      policy.pop(name, None)
      if name in saved['policy']:
        policy[name] = saved['policy'][name]
  if policy == settings['policy']:
    return {}
  if is_among(_GRACE_STEPS, settings.get('steps'), saved.get('steps')):
    return {'policy': policy, 'steps': saved['steps']}
  return {'policy': policy}


def earlier_setting(name: str) -> str:
  """Returns the folder that a setting of a shipped sweep had up to release 0.3.0.

  >>> earlier_setting('03_variant=delayed_grace'), earlier_setting('01_variant=topk')
  ('03_variant=delayed', '01_variant=topk')
  """
  return re.sub(r'^(\d+_variant=(naive|delayed)\w*)_grace$', r'\1', name)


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

"""Migrates the fields of stored configs that today's trainer does not accept."""

from __future__ import annotations

import pathlib
from collections.abc import Mapping
from typing import Any

import numpy as np

_OBJECTS = 'jax_dsgd.trainer.assembly.stored_objects'
_RAY_FIELDS = {
  'batch_size',
  'checkpoint_every',
  'delays',
  'local_steps',
  'method',
  'patience',
  'workers',
}
_EVALUATION = {'name': 'trained_model'}


def from_ray_fields(settings: Mapping[str, Any]) -> dict[str, Any]:
  """Translates the fields that the config `asynchronous` had up to release 0.8.0.

  Its `batch_size` was that of one worker, and its `delays` and `local_steps` had one
  value per worker. Other configs are returned as they are.
  """
  new = dict(settings)
  if not settings.keys() >= _RAY_FIELDS:
    return new
  new['runtime'] = 'ray'
  new['algorithm'] = new.pop('method')
  new['timeout'] = new.pop('patience')
  new['clients'] = settings['workers']
  new['batch_size'] = settings['workers'] * settings['batch_size']
  new['log_every'] = new['eval_every'] = settings['checkpoint_every']
  new['feed'] = {'name': f'{_OBJECTS}:with_replacement'}
  new['cluster'] = {'name': f'{_OBJECTS}:delays', 'seconds': new.pop('delays')}
  new['policy'] = {'name': f'{_OBJECTS}:asp', 'steps': settings['local_steps']}
  new['local_steps'] = 1
  return new


def without_ignored(
  settings: Mapping[str, Any], workdir: pathlib.Path
) -> dict[str, Any]:
  """Resets the fields that the engine of a run ignored up to release 0.8.0.

  The engine may depend on a function of the user's, so the files of the workdir tell it.
  """
  defaults: dict[str, Any] = {}
  if settings.get('pipelines') is not None:
    defaults = {'local_steps': 1, 'accumulation': 1}
  elif settings.get('runtime') == 'ray':
    if settings.get('local_steps', 1) != 1 and _ran_on_sites(workdir):
      defaults = {'local_steps': 1}
  elif settings.get('evaluation', _EVALUATION) != _EVALUATION:
    if _simulated_server(workdir):
      defaults = {'evaluation': dict(_EVALUATION)}
  return {**settings, **defaults}


def _ran_on_sites(workdir: pathlib.Path) -> bool:
  """Whether a run on Ray has a checkpoint, but not the journal that a policy writes first."""
  has_step = any(x.name.isdecimal() for x in workdir.glob('checkpoints/*'))
  return has_step and not (workdir / 'journal.npz').exists()


def _simulated_server(workdir: pathlib.Path) -> bool:
  """Whether the trace of a simulated run holds pushes to a parameter server."""
  trace = workdir / 'trace.npz'
  if not trace.exists():
    return False
  with trace.open('rb') as stream, np.load(stream) as arrays:
    return 'pushes' in arrays

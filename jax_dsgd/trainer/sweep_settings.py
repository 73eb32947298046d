"""The runs of a sweep: those that a config adds, its tuning trials, and its baseline's lengths."""

from __future__ import annotations

import os
import re
import shlex
import zlib
from collections.abc import Mapping
from typing import Any, NamedTuple

import ml_collections

from jax_dsgd._internal import paths
from jax_dsgd._internal.formats import configs
from jax_dsgd.trainer import ownership
from jax_dsgd.trainer.assembly import fields, names
from jax_dsgd.trainer.config import errors, loading
from jax_dsgd.trainer.results import metrics, tuning
from jax_dsgd.trainer.results.runs import RATE_LABEL, SEED_FOLDER

# Longer names of folders are cut; file systems take up to 255 bytes.
_LONGEST_NAME = 80
# The arguments of optax's schedules of which the largest is the peak, and those that count steps
_LEVELS = ('peak_value', 'init_value', 'value', 'end_value')
_STEPS = re.compile(r'(.*_)?steps|transition_begin|boundaries')
_DECAY = re.compile(r'.*(momentum|\.b\d|beta\d?)')
_TUNING_SEED = (
  1_000_000  # It is added to the first seed, so that no table reports it.
)


class Setting(NamedTuple):
  """One run of a sweep.

  Attributes:
    name: the name of its folder, `NUMBER_TITLE/seed=SEED`, with any tuned values after the title.
    variant: the variant of the config; None for the default.
    overrides: values of fields, by their dotted names.
    config: the config with these values.
    title: its variant and its own overrides.
    label: its name in the table and the figure, if the user has chosen one.
    tune: the first values of the fields that are tuned besides the learning rate.
    place: the folder of the sweep that holds it, if no table shows it.
  """

  name: str
  variant: str | None
  overrides: dict[str, Any]
  config: ml_collections.ConfigDict
  title: str = ''
  label: str = ''
  tune: tuning.Values = {}
  place: str = ''

  @property
  def steps(self) -> int:
    """Its `config.steps`."""
    return self.config.to_dict()['steps']

  def folder(self, workdir: str) -> str:
    """Returns its workdir, which keeps its number if settings are inserted or reordered."""
    name, seed = os.path.split(self.name)
    workdir = os.path.join(workdir, self.place) if self.place else workdir
    entries = paths.entries(workdir)
    known = [name]
    if self.title:
      rest = name.removeprefix(_folder(f'{name.split("_")[0]}_{self.title}'))
      numbers = sorted({x.split('_')[0] for x in entries})
      known += [_folder(f'{x}_{self.title}') + rest for x in numbers]
    known += [*map(configs.earlier_setting, known)]
    name = next((x for x in known if x in entries), name)
    setting = os.path.join(workdir, name)
    # A sweep of format 1 has its one seed in the folder of the setting.
    if metrics.CONFIG in ownership.owned(setting):
      if (metrics.read_config(setting) or {}).get('seed') == self.config.seed:
        return setting
    return os.path.join(setting, seed)

  def command(self, path: str, workdir: str) -> str:
    """Returns the command that does only this run."""
    flags = loading.as_flags(path, self.variant, self.overrides)
    flags.append(f'--workdir={self.folder(workdir)}')
    return shlex.join(['jax-dsgd', 'train', *flags])


def settings(
  path: str,
  common: Mapping[str, Any] | None = None,
  default_variant: str | None = None,
  *,
  seeds: int = 1,
) -> list[Setting]:
  """Returns the runs that the `sweep(add)` of a config file adds, in order.

  All settings run with their first seed, then all with their second, ...

  Args:
    path: the config file. In it, `add(variant='topk', **{'split.name': 'iid'})`
      adds a run; both parts may be left out. `add` also takes a `Setting`'s `label` and `tune`.
    common: overrides for every run.
    default_variant: the variant of runs that name none.
    seeds: how many seeds each setting runs with: `config.seed` and those after
      it.

  Raises:
    errors.ConfigError: a file without `sweep`, an unknown variant or field in it,
      or a default variant that no run uses.
  """
  module = loading.load(path)
  if not hasattr(module, 'sweep'):
    raise errors.ConfigError(
      f'--config={path}: the file must define sweep(add)'
    )
  runs: list[Setting] = []
  named: list[str | None] = []

  def add(
    variant: str | None = None,
    *,
    label: str = '',
    tune: Any = None,
    **overrides: Any,
  ) -> None:
    named.append(variant)
    variant = variant or default_variant
    config = loading.read(module, variant)
    parts = [f'variant={variant}'] if variant else []
    parts += [f'{name}={value}' for name, value in overrides.items()]
    title = ','.join(parts) or 'default'
    name = _folder(f'{len(runs):02d}_{title}')
    if not isinstance(tune or {}, Mapping):
      raise errors.ConfigError(
        f'tune must map fields to their first values, got {tune!r}'
      )
    overrides = {**(common or {}), **overrides}
    loading.override(config, overrides)
    fields.check(config.to_dict())
    runs.append(
      Setting(name, variant, overrides, config, title, str(label), tune or {})
    )

  module.sweep(add)
  if default_variant and all(named):
    raise errors.ConfigError(
      f'--config={path}: must have no variant, as every run of its sweep names one, '
      f'got {default_variant!r}'
    )
  return [_with_seed(run, k) for k in range(seeds) for run in runs]


def _folder(name: str) -> str:
  """Returns the name of a setting's folder; the end of a long one becomes a hash."""
  name = name.replace(os.sep, '-')
  if len(name) > _LONGEST_NAME:
    name = f'{name[:_LONGEST_NAME]}..{zlib.crc32(name.encode()):08x}'
  # Only what Orbax cannot take is replaced, so that earlier sweeps keep their folders.
  if re.search(r'\[.+\]', name):
    name = name.replace('[', '(').replace(']', ')')
  return re.sub(r'\*+', '*', name).replace('\\', '-')


def _with_seed(run: Setting, number: int) -> Setting:
  """Returns the run with the seed that comes `number` after that of its config."""
  seed = run.config.to_dict()['seed'] + number
  config = run.config.copy_and_resolve_references()
  config.seed = seed
  name = os.path.join(run.name, f'{SEED_FOLDER}{seed}')
  overrides = run.overrides | ({'seed': seed} if number else {})
  return run._replace(name=name, config=config, overrides=overrides)


def first_values(run: Setting) -> tuning.Values:
  """Returns where a search starts. The first field is the outermost learning rate, or its peak."""
  field = 'algorithm'
  spec = run.config.to_dict()[field]
  while isinstance(spec, Mapping) and spec.get('learning_rate') is None:
    key = 'optimizer' if 'optimizer' in spec else 'inner'
    field = f'{field}.{key}'
    spec = spec.get(key)
  field = f'{field}.learning_rate'
  rate = spec['learning_rate'] if isinstance(spec, Mapping) else None
  if isinstance(rate, Mapping):
    levels = {key: rate.get(key) or 0 for key in _LEVELS}
    peak = max(levels, key=levels.__getitem__)
    field = f'{field}.{peak}'
    rate = levels[peak]
  if not isinstance(rate, int | float) or not rate > 0:
    raise errors.ConfigError(
      f'cannot tune {os.path.dirname(run.name)}: config.algorithm, its optimizer or its inner '
      'must have a learning_rate > 0, or a schedule with a peak_value or init_value > 0'
    )
  return _complements({field: rate, **run.tune})


def _complements(values: tuning.Values) -> tuning.Values:
  """Takes a momentum from 1, or back, since that distance is what a search halves and doubles."""
  return {
    field: round(1 - x, 8) if _DECAY.fullmatch(field) else x
    for field, x in values.items()
  }


def at(run: Setting, values: tuning.Values) -> Setting | None:
  """Returns the run with these values, in a folder of its own; None for impossible ones."""
  values = {
    field: round(x) if isinstance(run.tune.get(field), int) else x
    for field, x in _complements(values).items()
  }
  rate, *others = values
  if any(x < 0 or not (x or _DECAY.fullmatch(k)) for k, x in values.items()):
    return None
  suffix = f',{RATE_LABEL}{values[rate]:g}'
  suffix += ''.join(
    f',{x.removeprefix("algorithm.")}={values[x]:g}' for x in others
  )
  return _changed(run, values, suffix)


def as_trial(run: Setting) -> Setting:
  """Returns the run with a seed of its own, and with validation data in place of its test set."""
  trial = _changed(_with_data_of(run, run), {'validation': True})
  trial = trial._replace(name=os.path.dirname(run.name), place='trials')
  return _with_seed(trial, _TUNING_SEED)


def with_tuned_data(run: Setting, first: Setting, workdir: str) -> Setting:
  """Gives a run the test set that no trial has seen, unless it began with another."""
  stored = metrics.read_config(run.folder(workdir))
  is_own = stored and 'seed' not in stored['dataset']
  return run if is_own else _with_data_of(run, first)


def _with_data_of(run: Setting, first: Setting) -> Setting:
  spec = run.config.to_dict()['dataset']
  if 'seed' not in names.unset_arguments(
    'dataset', spec, field='config.dataset'
  ):
    return run
  return _changed(run, {'dataset.seed': first.config.seed})


def with_steps(run: Setting, steps: int) -> Setting:
  """Returns the run with its whole schedule in another number of steps."""
  factor = steps / run.steps

  def scaled(value: Any, key: str = '', is_rate: bool = False) -> Any:
    if isinstance(value, Mapping):
      is_rate |= key == 'learning_rate'
      if key == 'boundaries_and_scales':
        return {round(int(x) * factor): y for x, y in value.items()}
      return {k: scaled(x, k, is_rate) for k, x in value.items()}
    if isinstance(value, list | tuple):
      return type(value)(scaled(x, key, is_rate) for x in value)
    is_length = is_rate and value and _STEPS.fullmatch(key)
    return max(round(value * factor), 1) if is_length else value

  values = {
    'steps': steps,
    'algorithm': scaled(run.config.to_dict()['algorithm']),
  }
  return _changed(run, values, f',steps={steps}')._replace(place='baseline')


def _changed(
  run: Setting, values: Mapping[str, Any], suffix: str = ''
) -> Setting:
  setting, seed = os.path.split(run.name)
  config = run.config.copy_and_resolve_references()
  loading.override(config, values)
  name = os.path.join(setting + suffix, seed)
  return run._replace(
    name=name, config=config, overrides={**run.overrides, **values}
  )

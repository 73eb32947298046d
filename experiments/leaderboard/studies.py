"""Small boards: the methods with their defaults, where no one has tuned them."""

from __future__ import annotations

import functools
import pathlib
import time
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from experiments import programs, records
from experiments.leaderboard import (
  board,
  protocol,
  task,
  training,
  variants,
)
from experiments.records import Column
from jax_dsgd.trainer.config.base import METHODS
from jax_dsgd.trainer.results import tuning


class Setting(NamedTuple):
  """A task, and where the dense learning rate comes from.

  Attributes:
    task: the task.
    tuned_in: the setting in which dense training is tuned.
    split: that of MNIST, if the task is to classify it.
  """

  task: task.Task
  tuned_in: str
  split: Mapping[str, Any] | None = None


class Study(NamedTuple):
  """The entries that run in some settings.

  Attributes:
    settings: by name.
    columns: the settings that are shown. Bytes are those of the last.
    entries: each dense entry, and then those that are compared with it.
    seeds: of each cell.
    files: what the command needs.
  """

  settings: Mapping[str, Setting]
  columns: Sequence[str]
  entries: Sequence[str]
  seeds: Sequence[int] = board.SEEDS[:2]
  files: str = ''


def _around(optimizers: Sequence[str], methods: Sequence[str]) -> list[str]:
  return [x for y in optimizers for x in (y, *(f'{y}_{z}' for z in methods))]


_SORTED = {'name': 'classes_per_worker', 'classes': 1}
STUDIES = {
  'labels': Study(
    settings={
      'IID': Setting(task.MNIST, 'sorted by label', split={'name': 'iid'}),
      'sorted by label': Setting(task.MNIST, 'sorted by label', split=_SORTED),
    },
    columns=('IID', 'sorted by label'),
    entries=_around(variants.OPTIMIZERS, sorted(METHODS)),
    files="the folder of MNIST's files",
  ),
  'workers': Study(
    settings={'32 workers': Setting(task.MANY_WORKERS, '32 workers')},
    columns=('32 workers',),
    entries=_around(
      ['muon'],
      [
        'uncompressed',
        'compression',
        'error_feedback',
        'sign_momentum',
        'gossip_uncompressed',
        'gossip',
        'local_steps_uncompressed',
        'local_steps',
      ],
    ),
  ),
}


def run(
  name: str,
  files: Sequence[str],
  locks: pathlib.Path,
  *,
  only: Sequence[str] = (),
  folder: pathlib.Path = records.FOLDER,
) -> None:
  """Does a study's missing and stale runs, but not of an entry that another process has."""
  study = STUDIES[name]
  if bool(files) != bool(study.files):
    raise ValueError(f'--study {name} takes {study.files or "no files"}')
  if unknown := set(only) - set(study.entries):
    raise ValueError(f'--study {name} has no entry {min(unknown)}')
  entries = variants.load_all()
  trainer = functools.cache(lambda x: _trainer(study.settings[x], files))

  def loss(entry, setting, values, seed):
    """Returns the stored loss of a run, after training it if necessary."""
    key = f'{entry}; {setting}; {values["learning_rate"]:g}; {seed}'
    today, start = program(name, entry, setting), time.process_time()
    if not programs.is_done(result_name(name), folder, key, today):
      result = trainer(setting).run(entries[entry], values, seed)
      print(f'{key}: {result.losses[-1]:.4f}', flush=True)
      row = [entry, setting, seed, result.losses[-1], result.link_bytes]
      with protocol.writing(locks):
        stamps = programs.stamped(result_name(name), folder, key, today, start)
        _save(name, folder, {**_stored(name, folder), key: row}, stamps)
    return float(_stored(name, folder)[key][3])

  def dense_values(entry, setting):
    dense = _dense(entry)
    trials = []
    while values := tuning.next_values(entries[dense].start, trials):
      trials.append((values, loss(dense, setting, values, board.TUNING_SEED)))
    return tuning.best(trials)

  for entry in protocol.claimed(only or study.entries, locks, name):
    for setting in study.columns:
      values = dense_values(entry, study.settings[setting].tuned_in)
      for seed in study.seeds:
        loss(entry, setting, values, seed)


def program(name: str, entry: str, setting: str) -> str:
  """Returns the hash of an entry in a study's setting."""
  if not variants.is_of_method(entry):
    return ''
  return variants.program(
    variants.load_all()[entry], STUDIES[name].settings[setting].task
  )


def result_name(name: str) -> str:
  """Returns the name of a study's result file."""
  return f'{board.NAME}-{name}'


def _dense(entry: str) -> str:
  return entry.partition('_')[0]


def _trainer(setting: Setting, files: Sequence[str]) -> training.Trainer:
  if setting.split is None:
    return training.Trainer(setting.task)
  images = {'name': 'mnist', 'directory': files[0]}
  return training.Trainer(
    setting.task, images={'dataset': images, 'split': dict(setting.split)}
  )


def _stored(name: str, folder: pathlib.Path) -> dict[str, Any]:
  if not records.exists(result_name(name), folder):
    return {}
  return dict(records.read(result_name(name), folder).data)


def _save(
  name: str, folder: pathlib.Path, runs: dict[str, Any], stamps: programs.Stamps
) -> None:
  """Writes all runs, and a table of the dense results and each method's gap to them."""
  study = STUDIES[name]
  results = {tuple(x[:3]): (float(x[3]), x[4]) for x in runs.values()}
  has_classes = study.settings[study.columns[0]].split is not None
  digits = '.1f' if has_classes else '.3f'

  def mean(entry, setting, part=0):
    found = [
      results.get((entry, setting, x), (None, None)) for x in study.seeds
    ]
    values: Any = [x[part] for x in found]
    return None if None in values else float(np.mean(values))

  def gap(entry, setting):
    own, dense = mean(entry, setting), mean(_dense(entry), setting)
    if entry == _dense(entry) or own is None or dense is None:
      return dense if entry == _dense(entry) else None
    return f'{own - dense:+{digits}}'

  def saving(entry):
    own, dense = (mean(x, study.columns[-1], 1) for x in (entry, _dense(entry)))
    return board.savings(dense, own)

  metric = 'error in %' if has_classes else 'loss in nats per byte'
  records.write(
    result_name(name),
    folder=folder,
    command=f'{board.COMMAND} --study {name}' + ' FILE ...' * bool(study.files),
    kind='measured',
    seeds=study.seeds,
    note=f'The dense test {metric}, and how far each method ends above it.',
    columns=[
      Column('entry'),
      *(Column(x, '', digits) for x in study.columns),
      *board.SAVINGS,
    ],
    rows=[
      [x, *(gap(x, setting) for setting in study.columns), *saving(x)]
      for x in study.entries
    ],
    data=runs,
    programs=stamps,
  )

"""The stored runs and their tables. Dense runs, which no recipe changes, have their own file."""

from __future__ import annotations

import functools
import pathlib
import time
from collections.abc import Sequence
from typing import Any

import numpy as np

import jax_dsgd as dsgd
from experiments import programs, records
from experiments.leaderboard import protocol
from experiments.records import Column
from experiments.workloads import costs, suite, training
from jax_dsgd.trainer.config.base import METHODS

NAME = 'workloads'
DENSE = f'{NAME}-dense'
COMMAND = 'python -m experiments.workloads MNIST'
# Each method, and its number of workers
ENTRIES = {name: (getattr(dsgd, name), 8) for name in METHODS}
_VARIANTS = {
  **{f'local_steps, period {x}': {'period': x} for x in (2, 4, 16, 32)},
  'error_feedback, four bits': {
    'compressor': dsgd.compressors.scaled_blocks(4)
  },
  'error_feedback, delay 1': {'delay': 1},
}
ENTRIES |= {
  name: (functools.partial(ENTRIES[name.partition(',')[0]][0], **options), 8)
  for name, options in _VARIANTS.items()
}
ENTRIES['error_feedback, 32 workers'] = (dsgd.error_feedback, 32)
ENTRIES['compression, 2 workers'] = (dsgd.compression, 2)
_all_reduce = functools.partial(dsgd.planning.link_bytes, 'all-reduce')
_WITH_OTHER_WORKERS = ('short', 'lstm', 'regression', 'transformer')


def run(
  names: Sequence[str],
  mnist: str,
  locks: pathlib.Path,
  folder: pathlib.Path = records.FOLDER,
) -> None:
  """Does the missing and stale runs of these workloads, unless another process has one."""
  for name in protocol.claimed(names, locks, NAME):
    workload = suite.ALL[name]
    task = functools.cache(functools.partial(workload.task, mnist))
    if name not in stored(DENSE, folder):
      train = training.trainer(workload, task(), training.dense)
      reference = costs.reference(workload, train)
      with protocol.writing(locks):
        _save_dense(stored(DENSE, folder) | {name: reference._asdict()}, folder)

    reference = references(folder)[name]
    for entry, (method, workers) in ENTRIES.items():
      key = f'{entry}; {name}'
      if workers != 8 and name not in _WITH_OTHER_WORKERS:
        continue
      today, start = program(entry, name), time.process_time()
      if programs.is_done(NAME, folder, key, today):
        continue
      train = training.trainer(workload, task(), method, workers)
      runs = [
        train(reference.learning_rate, workload.steps, x) for x in costs.SEEDS
      ]
      row = {'losses': [x.loss for x in runs], 'link_bytes': runs[0].link_bytes}
      print(f'{key}: {reference.cost(row["losses"]):.2f}', flush=True)
      with protocol.writing(locks):
        stamps = programs.stamped(NAME, folder, key, today, start)
        _save(stored(NAME, folder) | {key: row}, stamps, folder)


def program(entry: str, name: str) -> str:
  """Returns the hash of an entry on a workload."""
  return training.program(suite.ALL[name], *ENTRIES[entry])


def references(
  folder: pathlib.Path = records.FOLDER,
) -> dict[str, costs.Reference]:
  """Returns the dense runs that are stored, in the order of the suite."""
  data = stored(DENSE, folder)
  return {x: costs.Reference(**data[x]) for x in suite.ALL if x in data}


def points(
  folder: pathlib.Path = records.FOLDER,
) -> dict[str, dict[str, tuple[float, float]]]:
  """Returns each stored run's saving of bytes and its cost, by entry and workload."""
  return _points(stored(NAME, folder), folder)


def _points(
  data: dict[str, Any], folder: pathlib.Path
) -> dict[str, dict[str, tuple[float, float]]]:
  result = {entry: {} for entry in ENTRIES}
  for name, dense in references(folder).items():
    for entry, (_, workers) in ENTRIES.items():
      if run := data.get(f'{entry}; {name}'):
        dense_bytes = _all_reduce(dense.link_bytes, workers) / _all_reduce(1, 8)
        cost = dense.cost([float(x) for x in run['losses']])
        result[entry][name] = dense_bytes / run['link_bytes'], cost
  return result


def stored(name: str, folder: pathlib.Path) -> dict[str, Any]:
  """Returns the runs of a result, which may not exist yet."""
  if name not in records.names(folder):
    return {}
  return dict(records.read(name, folder).data)


def _save_dense(data: dict[str, Any], folder: pathlib.Path) -> None:
  rows = []
  for name, workload in suite.ALL.items():
    if name in data:
      reference = costs.Reference(**data[name])
      half, whole = (reference.losses[costs.LENGTHS.index(x)] for x in (0.5, 1))
      size = workload.steps, workload.batch_size, reference.learning_rate
      rows.append([name, workload.about, *size, whole, half])
  columns = [
    *map(
      Column,
      ('Workload', 'Model and optimizer', 'Steps', 'Batch', 'Learning rate'),
    ),
    Column('Test loss', '', '.3g'),
    Column('In half the steps', '', '.3g'),
  ]
  _write(DENSE, folder, 'Dense training.', columns, rows, data)


def _save(
  data: dict[str, Any], stamps: programs.Stamps, folder: pathlib.Path
) -> None:
  found = _points(data, folder)

  def row(title, names, statistic, part=1):
    values = ([x[y][part] for y in names if y in x] for x in found.values())
    return [title, *(statistic(x) if x else None for x in values)]

  rows = []
  for kind, names in (('tuning', suite.TUNING), ('test', suite.TEST)):
    rows += [row(x, [x], max) for x in names]
    rows.append(row(f'**median, {kind} set**', names, np.median))
    rows.append(row(f'**worst, {kind} set**', names, max))
  rows.append(row('**median**', suite.ALL, np.median))
  rows.append(row('**worst**', suite.ALL, max))
  rows.append(
    row(
      'times fewer bytes, median', suite.ALL, lambda x: f'{np.median(x):.0f}', 0
    )
  )
  columns = [Column('Workload'), *(Column(x, '', '.2f') for x in ENTRIES)]
  note = (
    f'The cost in steps. {1 / max(costs.LENGTHS):g} stands for that or less, and '
    f'{1 / min(costs.LENGTHS):g} for that or more.'
  )
  _write(NAME, folder, note, columns, rows, data, programs=stamps)


def _write(
  name: str,
  folder: pathlib.Path,
  note: str,
  columns: Sequence[Column],
  rows: Sequence[Sequence[Any]],
  data: dict[str, Any],
  **fields: Any,
) -> None:
  records.write(
    name,
    folder=folder,
    command=COMMAND,
    kind='measured',
    seeds=costs.SEEDS,
    note=note,
    columns=columns,
    rows=rows,
    data=dict(sorted(data.items())),
    **fields,
  )

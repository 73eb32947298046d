"""The stored runs and their tables. Dense runs, which no recipe changes, have their own file."""

from __future__ import annotations

import functools
import pathlib
import time
from collections.abc import Callable, Collection, Sequence
from typing import Any, NamedTuple

import numpy as np

import jax_dsgd as dsgd
from experiments import programs, records
from experiments.leaderboard import protocol
from experiments.records import Column
from experiments.workloads import as_given, costs, suite, training
from jax_dsgd.trainer.config.base import CALLS

NAME = 'workloads'
COMMAND = 'python -m experiments.workloads MNIST'
DIVERGES = 'diverges'
DIVERGED_COST = 1 / min(costs.LENGTHS)
# Each method, and its number of workers
ENTRIES = {name: (getattr(dsgd, name), 8) for name in CALLS}
_VARIANTS = {
  **{f'local_steps, period {x}': {'period': x} for x in (2, 4, 16, 32)},
  'local_steps, flat': {'outer': 'flat'},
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


class Track(NamedTuple):
  """Workloads, and how dense training runs on them.

  Attributes:
    name: that of the methods' result.
    tuning: the workloads on which defaults may be chosen.
    test: the others.
    is_tuned: whether the dense learning rate is searched, or given.
  """

  name: str
  tuning: dict[str, suite.Workload]
  test: dict[str, suite.Workload]
  is_tuned: bool

  @property
  def workloads(self) -> dict[str, suite.Workload]:
    """Both sets."""
    return self.tuning | self.test

  @property
  def dense(self) -> str:
    """The name of the dense runs' result."""
    return f'{self.name}-dense'

  @property
  def tails(self) -> str:
    """The name of the table of the rare outputs, which follows from the other two results."""
    return f'{self.name}-tails'

  @property
  def columns(self) -> list[str]:
    """The names of its entries."""
    return list(ENTRIES if self.is_tuned else CALLS)

  def entries(self, name: str) -> dict[str, tuple[training.Method, int]]:
    """Returns those that run on a workload, with their numbers of workers."""
    if not self.is_tuned:
      return {x: (ENTRIES[x][0], self.workloads[name].workers) for x in CALLS}
    return {
      entry: (method, workers)
      for entry, (method, workers) in ENTRIES.items()
      if workers == 8 or name in _WITH_OTHER_WORKERS
      if entry != self.workloads[name].refused_by
    }


TUNED = Track(NAME, suite.TUNING, suite.TEST, is_tuned=True)
AS_GIVEN = Track(
  f'{NAME}-as-given', as_given.TUNING, as_given.TEST, is_tuned=False
)
TRACKS = {x.name: x for x in (TUNED, AS_GIVEN)}


def run(
  names: Sequence[str],
  mnist: str,
  locks: pathlib.Path,
  folder: pathlib.Path = records.FOLDER,
  *,
  track: Track = TUNED,
  only: Collection[str] | None = None,
) -> None:
  """Does the missing and stale runs of these workloads, unless another process has one."""
  for name in protocol.claimed(names, locks, track.name):
    workload = track.workloads[name]
    task = functools.cache(functools.partial(workload.task, mnist))
    if name not in stored(track.dense, folder):
      train = training.trainer(
        workload, task(), training.dense, workload.workers
      )
      new = {name: costs.reference(workload, train, track.is_tuned)._asdict()}
      with protocol.writing(locks):
        _save_dense(track, stored(track.dense, folder) | new, folder)
        _save_tails(track, folder)

    reference = references(folder, track)[name]
    for entry, (method, workers) in track.entries(name).items():
      if only is not None and entry not in only:
        continue
      key = f'{entry}; {name}'
      today, start = program(entry, name, track.name), time.process_time()
      if programs.is_done(track.name, folder, key, today):
        continue
      train = training.trainer(workload, task(), method, workers)
      runs = [
        train(reference.learning_rate, workload.steps, x) for x in costs.SEEDS
      ]
      row = {'losses': [x.loss for x in runs], 'link_bytes': runs[0].link_bytes}
      if tail := costs.tail_of(runs):
        row['tail'] = tail
      print(f'{key}: {reference.cost(row["losses"]):.2f}', flush=True)
      with protocol.writing(locks):
        stamps = programs.stamped(track.name, folder, key, today, start)
        _save(track, stored(track.name, folder) | {key: row}, stamps, folder)
        _save_tails(track, folder)


def run_rows(
  name: str,
  hashes: dict[str, str],
  measure: Callable[[str], Any],
  only: Collection[str] = (),
  **fields: Any,
) -> None:
  """Measures the missing and stale rows of a small study, given the program of each."""
  found = stored(name, records.FOLDER)
  for entry in only or hashes:
    today = hashes[entry]
    if not programs.is_done(name, records.FOLDER, entry, today):
      start = time.process_time()
      found[entry] = measure(entry)
      records.write(
        name,
        kind='measured',
        rows=[[x, *found[x]] for x in hashes if x in found],
        data=found,
        programs=programs.stamped(name, records.FOLDER, entry, today, start),
        **fields,
      )


def program(entry: str, name: str, result: str = NAME) -> str:
  """Returns the hash of an entry on a workload."""
  track = TRACKS[result]
  return training.program(track.workloads[name], *track.entries(name)[entry])


def references(
  folder: pathlib.Path = records.FOLDER, track: Track = TUNED
) -> dict[str, costs.Reference]:
  """Returns the dense runs that are stored, in the order of the track."""
  data = stored(track.dense, folder)
  return {x: costs.Reference(**data[x]) for x in track.workloads if x in data}


def points(
  folder: pathlib.Path = records.FOLDER, track: Track = TUNED
) -> dict[str, dict[str, tuple[float, float]]]:
  """Returns each stored run's saving of bytes and its cost, by entry and workload."""
  return _points(track, stored(track.name, folder), folder)


def _points(
  track: Track, data: dict[str, Any], folder: pathlib.Path
) -> dict[str, dict[str, tuple[float, float]]]:
  result = {entry: {} for entry in track.columns}
  for name, dense in references(folder, track).items():
    payload = dense.link_bytes / _all_reduce(1, track.workloads[name].workers)
    for entry, (_, workers) in track.entries(name).items():
      if run := data.get(f'{entry}; {name}'):
        cost = dense.cost([float(x) for x in run['losses']])
        result[entry][name] = (
          _all_reduce(payload, workers) / run['link_bytes'],
          cost,
        )
  return result


def stored(name: str, folder: pathlib.Path) -> dict[str, Any]:
  """Returns the runs of a result, which may not exist yet."""
  if not records.exists(name, folder):
    return {}
  return dict(records.read(name, folder).data)


def _save_dense(
  track: Track, data: dict[str, Any], folder: pathlib.Path
) -> None:
  rows = []
  for name, workload in track.workloads.items():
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
  _write(track, track.dense, folder, 'Dense training.', columns, rows, data)


def _save(
  track: Track,
  data: dict[str, Any],
  stamps: programs.Stamps,
  folder: pathlib.Path,
) -> None:
  found = _points(track, data, folder)

  def row(title, names, statistic, part=1):
    values = ([x[y][part] for y in names if y in x] for x in found.values())
    return [title, *(statistic(x) if x else None for x in values)]

  rows = []
  for kind, names in (('tuning', track.tuning), ('test', track.test)):
    rows += [row(x, [x], _worst) for x in names]
    rows.append(row(f'**median, {kind} set**', names, np.median))
    rows.append(row(f'**worst, {kind} set**', names, _worst))
  rows.append(row('**median**', track.workloads, np.median))
  rows.append(row('**worst**', track.workloads, _worst))
  rows.append(
    row(
      'times fewer bytes, median',
      track.workloads,
      lambda x: f'{np.median(x):.0f}',
      0,
    )
  )
  columns = [Column('Workload'), *(Column(x, '', '.2f') for x in found)]
  note = (
    f'The cost in steps. {1 / max(costs.LENGTHS):g} stands for that or less, and '
    f'"{DIVERGES}" for {DIVERGED_COST:g} or more.'
  )
  _write(track, track.name, folder, note, columns, rows, data, programs=stamps)


def _save_tails(track: Track, folder: pathlib.Path) -> None:
  """Writes the cost and the metrics of the rare outputs, if a workload has any."""
  data = stored(track.name, folder)
  found = _points(track, data, folder)
  columns = [Column('Method')]
  rows: dict[str, list[Any]] = {x: [x] for x in ('dense', *track.columns)}
  for name, dense in references(folder, track).items():
    if not dense.tail:
      continue
    columns += [
      Column(f'{name}: {x}', '', '.2f') for x in ('cost', *dense.tail)
    ]
    rows['dense'] += [1.0, *dense.tail.values()]
    for entry in track.columns:
      if run := data.get(f'{entry}; {name}'):
        _, cost = found[entry][name]
        rows[entry] += [_worst([cost]), *(run['tail'][x] for x in dense.tail)]
      else:
        rows[entry] += [None] * (1 + len(dense.tail))
  if columns[1:]:
    note = 'The cost in steps, and the test metrics of the rare outputs.'
    _write(track, track.tails, folder, note, columns, [*rows.values()], {})


def _worst(found: Sequence[float]) -> float | str:
  return DIVERGES if np.isclose(max(found), DIVERGED_COST) else max(found)


def _write(
  track: Track,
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
    command=COMMAND if track.is_tuned else f'{COMMAND} --as-given',
    kind='measured',
    seeds=costs.SEEDS,
    note=note,
    columns=columns,
    rows=rows,
    data=dict(sorted(data.items())),
    **fields,
  )

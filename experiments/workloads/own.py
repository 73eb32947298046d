"""Runs your method on both tracks and the calibration tasks, and prints its row beside ours.

The function is `(optimizer, *, axis_name) -> transform`. One that takes a `learning_rate` in
place of the optimizer is tuned on each workload of the tuned track. Of the other workloads, it
runs on those that use Adam, at their learning rate.

The same command resumes, and begins anew after a change of your code.
"""

from __future__ import annotations

import argparse
import functools
import inspect
import json
import os
import pathlib
import sys
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from experiments import records
from experiments.workloads import board, calibration, costs, suite, training
from jax_dsgd._internal import paths
from jax_dsgd.trainer.assembly import names, own_code
from jax_dsgd.trainer.config.base import CALLS
from jax_dsgd.trainer.data.text import cache
from jax_dsgd.trainer.results import report

_TRACKS = {'untuned': board.AS_GIVEN, 'tuned': board.TUNED}


class _Method:
  """A user's function, and its results so far."""

  def __init__(self, name: str, folder: pathlib.Path):
    self.function = names.own_function(name, 'the method')
    first, *_ = inspect.signature(self.function).parameters
    self.takes_rate = first == 'learning_rate'
    key = cache.key_of([name, own_code.of_functions([name])])
    self._file = folder / f'{name.replace(":", ".")}-{key[:12]}.json'
    paths.make_folder(folder)

  def result(self, key: str, measure: Callable[[], Any]) -> Any:
    """Returns a stored result, or measures and stores it."""
    found = json.loads(self._file.read_text()) if self._file.exists() else {}
    if key not in found:
      print(f'running {key}', file=sys.stderr, flush=True)
      found[key] = measure()
      paths.write_text(self._file, json.dumps(found))
    return found[key]

  def runs(
    self, workload: suite.Workload, mnist: str, rate: float, tune: bool = False
  ) -> list[training.Result]:
    """Trains a workload with each seed."""
    if self.takes_rate:
      workload = workload._replace(optimizer=lambda schedule: schedule)
    task = workload.task(mnist)
    run = training.trainer(workload, task, self.function, workload.workers)
    if tune and self.takes_rate:
      rate = costs.tuned(run, rate, workload.steps)
    return [run(rate, workload.steps, x) for x in costs.SEEDS]


def _points(
  method: _Method, track: board.Track, mnist: str, is_short: bool
) -> dict[str, tuple[float, float]]:
  """Returns the method's saving of bytes and its cost, by workload."""
  points, references = {}, board.references(track=track)
  for name, workload in (track.test if is_short else track.workloads).items():
    if method.takes_rate and not (track.is_tuned or 'Adam' in workload.about):
      continue
    dense = references[name]
    measure = functools.partial(
      method.runs, workload, mnist, dense.learning_rate, track.is_tuned
    )
    runs = [
      training.Result(*x)
      for x in method.result(f'{track.name}: {name}', measure)
    ]
    saving = dense.link_bytes / max(runs[0].link_bytes, 1)
    points[name] = saving, dense.cost([x.loss for x in runs])
  return points


def _text(cost: Any) -> str:
  is_lost = np.isclose(cost, board.DIVERGED_COST)
  return board.DIVERGES if is_lost else f'{cost:.2f}'


def rows(
  name: str, mnist: str, folder: pathlib.Path, is_short: bool = False
) -> list[dict[str, str]]:
  """Returns the rows of a `'module:function'` and of the six methods, on the same workloads."""
  method = _Method(name, folder)
  found = {x: {'method': x} for x in (name, *CALLS)}
  savings = {x: [] for x in found}
  for title, track in _TRACKS.items():
    own = _points(method, track, mnist, is_short)
    points = board.points(track=track) | {name: own}
    for entry, row in found.items():
      ran = {x: y for x, y in points[entry].items() if x in own}
      savings[entry] += [saving for saving, _ in ran.values()]
      median = np.median([y for x, (_, y) in ran.items() if x in track.test])
      worst = max(cost for _, cost in ran.values())
      row[f'steps, {title}\n(worst of {len(own)})'] = (
        f'{_text(median)} ({_text(worst)})'
      )
  ours = board.stored(calibration.NAME, records.FOLDER)
  for i, column in enumerate([*calibration.COLUMNS][: 1 if is_short else None]):
    given = calibration.workload(name, column)
    runs = method.result(
      column, functools.partial(method.runs, given, '', given.start)
    )
    own = [training.Result(*x).accuracy or 0.0 for x in runs]
    for entry, row in found.items():
      row[column.lower()] = (
        f'{np.mean(own if entry == name else ours[entry][i]):.2f}'
      )
  return [
    {'method': x, 'times fewer\nbytes': f'{np.median(savings[x]):.3g}'} | row
    for x, row in found.items()
  ]


def main(argv: Sequence[str] | None = None) -> None:
  """Runs the command."""
  parser = argparse.ArgumentParser(
    prog='python -m experiments.workloads.own', description=__doc__
  )
  parser.add_argument('method', help='module:function')
  parser.add_argument(
    'mnist',
    help="the folder of MNIST's four IDX files; WikiText-2 is read from its parent",
  )
  parser.add_argument(
    '--short',
    action='store_true',
    help='only the workloads of the medians, and one calibration task',
  )
  parser.add_argument('--workdir', type=pathlib.Path, default='runs/own')
  args = parser.parse_args(argv)
  sys.path.append(os.getcwd())
  try:
    print(report.align(rows(args.method, args.mnist, args.workdir, args.short)))
  except (ValueError, FileNotFoundError) as error:
    sys.exit(f'own: {error}')
  except KeyboardInterrupt:
    sys.exit('own: interrupted; the same command resumes')


if __name__ == '__main__':
  main()

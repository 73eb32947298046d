"""Switches each mechanism of the methods off, and writes the table of what it is worth.

A mechanism is off at a neutral value of a constant. The constants are arguments of the compiled
runs, so all rows of a method share their programs.
"""

from __future__ import annotations

import argparse
import functools
from collections.abc import Callable
from typing import Any

import numpy as np

import jax_dsgd as dsgd
from experiments import tables
from experiments.records import Column
from experiments.workloads import (
  board,
  calibration,
  costs,
  situations,
  training,
)
from jax_dsgd.transforms._methods import recipe

NAME = f'{board.NAME}-ablations'
_NEVER = 1e9
# By method, the constants that switch each mechanism off
SWITCHES: dict[str, dict[str, training.Constants]] = {
  'error_feedback': {
    'the gain': {'largest_gain': 1},
    'the gain of rare rows': {'rare_disagreement': 1},
    'shared moments': {'shares_moments': False},
    'the shared norm': {'shares_norm': False},
    'the dual variable': {'gate_width': np.inf},
    "the dual's gate": {'gate_threshold': -_NEVER},
    "the dual's leak": {'dual_leak': 0},
    "the dual's clearing": {'least_dual': 0},
  },
  'local_steps': {
    'the measured gain': {'largest_gain': 1},
    "the gain's limit": {'longest_step': _NEVER},
    'the gain of rare leaves': {'rare_share': 2},
    'outer momentum': {'outer_learning_rate': 1.6, 'outer_momentum': 0},
    'the outer warmup': {'outer_warmup': 1 / _NEVER},
    "Muon's slow momentum": {'slow_decay': recipe.DEFAULT.usual_decay},
    'the decay of residuals': {'residual_decay': 1},
  },
  'compression': {'the decay of residuals': {'top_k_decay': 0}},
  'gossip': {"the gain's warmup": {'gossip_warmup': 1 / _NEVER}},
}
ROWS = {
  f'{method} without {name}' if name else method: (method, changes)
  for method, switches in SWITCHES.items()
  for name, changes in ({'': {}} | switches).items()
}
_WORKLOADS = {
  board.TUNED.name: ('short', 'ngram', 'lstm'),
  board.AS_GIVEN.name: ('fine_tuning', 'tied', 'rare_classes'),
}
_TAILS = 'Rare class, 8', 'Rare words, 8'
_SITUATIONS = 40
_SORTED_STEPS = 512


def constants_of(row: str) -> training.Constants:
  """Returns all constants that the rows of a method vary, with the values of this row."""
  method, changes = ROWS[row]
  names = {x for switch in SWITCHES[method].values() for x in switch}
  values = {x: getattr(recipe.DEFAULT, x) for x in names} | changes
  return {
    k: x if isinstance(x, bool) else np.float32(x) for k, x in values.items()
  }


@functools.lru_cache(8)
def _trainer(workload: Any, method: str, mnist: str) -> Callable[..., Any]:
  task = workload.task(mnist)
  return training.trainer(workload, task, getattr(dsgd, method))


_tail = functools.cache(calibration.workload)


@functools.cache
def _on_sorted_labels(method: str, mnist: str) -> Callable[..., Any]:
  workload = board.AS_GIVEN.workloads['short']
  task = workload.task(mnist)
  order = np.argsort(task.train[1], kind='stable')
  task = task._replace(train=tuple(x[order] for x in task.train))
  train = training.trainer(
    workload, task, getattr(dsgd, method), by_source=True
  )
  return functools.partial(train, workload.start, _SORTED_STEPS)


def sorted_loss(row: str, mnist: str) -> float:
  """Returns the test loss of the untuned `short`, if the workers' labels are sorted."""
  train = _on_sorted_labels(ROWS[row][0], mnist)
  return float(np.mean([train(x, constants_of(row)).loss for x in costs.SEEDS]))


def of_row(row: str, mnist: str) -> list[float]:
  """Returns a row's cells, in the order of the table's columns."""
  method, constants = ROWS[row][0], constants_of(row)

  def runs(workload, learning_rate):
    train = _trainer(workload, method, mnist)
    return [
      train(learning_rate, workload.steps, x, constants) for x in costs.SEEDS
    ]

  cells = []
  for track_name, names in _WORKLOADS.items():
    track = board.TRACKS[track_name]
    for name in names:
      dense = board.references(track=track)[name]
      found = runs(track.workloads[name], dense.learning_rate)
      cells.append(dense.cost([x.loss for x in found]))
  for workload in (_tail(method, x) for x in _TAILS):
    cells.append(np.mean([x.accuracy for x in runs(workload, workload.start)]))
  cells.append(sorted_loss(row, mnist))
  faults = (
    situations.faults(getattr(dsgd, method), *situations.draw(x), constants)
    for x in range(_SITUATIONS)
  )
  cells.append(sum(map(bool, faults)))
  print(f'{row}: {np.round(cells, 2).tolist()}', flush=True)
  return cells


def program(row: str) -> str:
  """Returns the hash of a row, around clipping and AdamW."""
  method, changes = ROWS[row]
  workload = calibration.workload(method)
  return training.program(workload, getattr(dsgd, method), constants=changes)


def main() -> None:
  """Measures the missing and stale rows."""
  parser = argparse.ArgumentParser(description=__doc__)
  parser.add_argument('mnist', help="the folder of MNIST's four IDX files")
  mnist = parser.parse_args().mnist
  titles = [
    *(x for names in _WORKLOADS.values() for x in names),
    *_TAILS,
    'Sorted labels',
  ]
  board.run_rows(
    NAME,
    {x: program(x) for x in ROWS},
    functools.partial(of_row, mnist=mnist),
    command='python -m experiments.workloads.ablations MNIST',
    seeds=costs.SEEDS,
    note=(
      'The cost in steps on three tuned and three untuned workloads, the predicted over the true '
      'rate of rare events, the test loss on sorted labels, and the failures in the first '
      f'{_SITUATIONS} situations.'
    ),
    columns=[
      Column('Method'),
      *(Column(x, '', '.2f') for x in titles),
      Column('Failed'),
    ],
  )
  tables.main([str(tables.RECURRENCES)])


if __name__ == '__main__':
  main()

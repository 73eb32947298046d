"""Counts the warnings of `diagnostics` on the workloads, with IID data and with two faults."""

from __future__ import annotations

import argparse
import collections
import functools
import time
import warnings
from collections.abc import Callable, Iterable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

import jax_dsgd as dsgd
from experiments import programs, records, tables
from experiments.records import Column
from experiments.workloads import board, costs, suite, tasks, training

NAME = f'{board.NAME}-alarms'
# These also run with the faults, with the defaults and one seed.
FAULTY = (
  'lion',
  'mixed',
  'regression',
  'ngram',
  'large_batch',
  'attention',
  'residual',
)
_EVERY = 31  # steps; it meets every phase of a round
_ODD = 5  # the faulty worker, of eight
# The first whose words a warning has
_KINDS = {
  'data differ': 'non-IID',
  'faulty worker': f'worker {_ODD} ',
  'healthy worker': 'all others',
  'not finite': 'not finite',
  'moving apart': 'moving apart',
}


def _sorted(inputs: jax.Array, targets: jax.Array) -> list[jax.Array]:
  order = jnp.argsort(targets.reshape(len(targets), -1).mean(1))
  return [inputs[order], targets[order]]


def _mislabeled(inputs: jax.Array, targets: jax.Array) -> list[jax.Array]:
  rows = targets.reshape(8, -1, *targets.shape[1:])
  return [inputs, rows.at[_ODD].set(rows[0]).reshape(targets.shape)]


DATA = {'IID': lambda *x: list(x), 'sorted': _sorted, 'mislabeled': _mislabeled}


def watched(
  name: str, task: tasks.Task, entry: str
) -> Callable[[str, int], tuple[float, list[Any]]]:
  """Returns `run(data, seed)`, which gives the test loss, and the rows at some steps."""
  workload, seen = suite.ALL[name], []

  def keep(rows):
    jax.debug.callback(
      lambda x: seen.append(jax.tree.map(np.array, x)), rows, ordered=True
    )

  def around(update, i, batch, data):
    rows = update(jax.lax.switch(data, [*DATA.values()], *batch))
    is_due = ((i + 1) % _EVERY == 0) | (i + 1 == workload.steps)
    jax.lax.cond(is_due, keep, lambda _: None, rows)
    return rows

  method, workers = board.ENTRIES[entry]
  train = training.trainer(workload, task, method, workers, around)
  learning_rate = board.references()[name].learning_rate

  def run(data, seed):
    seen.clear()
    result = train(learning_rate, workload.steps, seed, [*DATA].index(data))
    jax.effects_barrier()
    return result.loss, list(seen)

  return run


def verdict(calls: Iterable[Any]) -> str:
  """Makes the calls, and returns the kinds of their warnings."""
  with warnings.catch_warnings(record=True) as caught:
    warnings.simplefilter('always')
    list(calls)
  texts = [str(x.message) for x in caught]
  kinds = {
    next(x for x, words in _KINDS.items() if words in text) for text in texts
  }
  return ', '.join(sorted(kinds))


def of_entry(name: str, task: tasks.Task, entry: str) -> dict[str, list[str]]:
  """Returns the verdict of each run, by its data."""
  run = watched(name, task, entry)
  seeds = {'IID': costs.SEEDS[:1] if ',' in entry else costs.SEEDS}
  if name in FAULTY and ',' not in entry:
    seeds = dict.fromkeys(DATA, costs.SEEDS[:1]) | seeds

  def of_run(data, seed):
    _, seen = run(data, seed)
    return verdict(dsgd.diagnostics(state, params) for params, state in seen)

  return {data: [of_run(data, x) for x in some] for data, some in seeds.items()}


def row_title(key: str, data: str) -> str:
  """Returns the row that counts a run."""
  return f'{data}, {"other settings" if "," in key else "defaults"}'


def save(
  found: dict[str, dict[str, list[str]]], stamps: programs.Stamps | None = None
) -> None:
  """Stores the verdicts, by entry and workload, with their table."""
  groups = collections.defaultdict(list)
  for key, by_data in found.items():
    for data, verdicts in by_data.items():
      groups[row_title(key, data)] += verdicts
  records.write(
    NAME,
    command='python -m experiments.workloads.alarms MNIST',
    kind='measured',
    note='The number of runs with each warning.',
    columns=[
      Column(x[0].upper() + x[1:])
      for x in ('data', 'runs', 'no warning', *_KINDS)
    ],
    rows=[
      [
        name,
        len(runs),
        runs.count(''),
        *(sum(x in y for y in runs) for x in _KINDS),
      ]
      for name, runs in sorted(groups.items())
    ],
    data=dict(sorted(found.items())),
    programs=stamps or {},
  )


def main() -> None:
  """Does the missing and stale runs."""
  parser = argparse.ArgumentParser(description=__doc__)
  parser.add_argument('mnist', help="the folder of MNIST's four IDX files")
  mnist = parser.parse_args().mnist
  task = functools.cache(lambda name: suite.ALL[name].task(mnist))
  found = board.stored(NAME, records.FOLDER)
  for key in board.stored(board.NAME, records.FOLDER):
    entry, name = key.split('; ')
    today, start = board.program(entry, name), time.process_time()
    if not programs.is_done(NAME, records.FOLDER, key, today):
      found[key] = of_entry(name, task(name), entry)
      save(found, programs.stamped(NAME, records.FOLDER, key, today, start))
  tables.main([str(tables.WORKLOADS)])


if __name__ == '__main__':
  main()

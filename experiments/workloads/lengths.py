"""Measures how the cost of local steps changes with the length of a run.

The suite's transformer trains with two optimizers, at two widths and three lengths. The same
command resumes, and several processes share the models.
"""

from __future__ import annotations

import argparse
import functools
import itertools
import pathlib
import time
from typing import Any

import jax
import optax

import jax_dsgd as dsgd
from experiments import programs, records, tables
from experiments.leaderboard import protocol
from experiments.records import Column
from experiments.workloads import board, costs, suite, tasks, training

NAME = f'{board.NAME}-lengths'
_MUON = suite.ALL['transformer']
WORKLOADS = {
  'Muon': _MUON,
  'AdamW': _MUON._replace(
    optimizer=lambda rate: optax.chain(
      optax.clip_by_global_norm(1.0),
      optax.adamw(rate, b2=0.95, weight_decay=0.01),
    )
  ),
}
PERIODS = {64: (8, 32), 32: (2, 8, 32, 64)}  # by width
STEPS = (96, 384, 1536)
DENSE_STEPS = tuple(6 * 2**i for i in range(9))
SEEDS = (1, 2)


def dense_runs(optimizer: str, width: int) -> dict[str, Any]:
  """Tunes dense training at each length. One worker computes the same as eight."""
  task = tasks.transformer('', width)
  train = training.trainer(
    WORKLOADS[optimizer], task, training.dense, workers=1
  )
  rate, rates, losses = WORKLOADS[optimizer].start, [], []
  for steps in DENSE_STEPS:
    rate = costs.tuned(train, rate, steps)
    rates.append(rate)
    losses.append([train(rate, steps, seed).loss for seed in SEEDS])
  shapes = jax.eval_shape(task.init, jax.random.key(0))
  size = sum(x.size for x in jax.tree.leaves(shapes))
  return {'parameters': size, 'learning_rates': rates, 'losses': losses}


def local_runs(
  optimizer: str,
  width: int,
  period: int,
  dense: dict[str, Any],
  lengths: tuple[int, ...],
) -> list[list[float]]:
  """Returns the losses [lengths, seeds], at the dense learning rate of each length."""
  method = functools.partial(dsgd.local_steps, period=period)
  train = training.trainer(
    WORKLOADS[optimizer], tasks.transformer('', width), method
  )
  rates = dict(zip(DENSE_STEPS, dense['learning_rates'], strict=True))
  return [[train(rates[x], x, seed).loss for seed in SEEDS] for x in lengths]


def program(optimizer: str, period: int) -> str:
  """Returns the hash of a period's runs."""
  return training.program(
    WORKLOADS[optimizer], functools.partial(dsgd.local_steps, period=period)
  )


def row_title(optimizer: str, size: int, period: int) -> str:
  """Returns the first cell of a row."""
  return f'{optimizer}, {size:,} parameters, period {period}'


def costs_of(data: dict[str, Any]) -> dict[tuple[str, int, int], list[float]]:
  """Returns the cost at each length, by the optimizer, the number of parameters and the period."""
  found = {}
  for optimizer, width in itertools.product(WORKLOADS, sorted(PERIODS)):
    for period in PERIODS[width]:
      if runs := data.get(f'{optimizer} {width}; {period}'):
        dense = data[f'{optimizer} {width}; dense']
        found[optimizer, dense['parameters'], period] = [
          steps / costs.dense_length(losses, DENSE_STEPS, dense['losses'])
          for steps, losses in zip(STEPS, runs, strict=True)
        ]
  return found


def run(locks: pathlib.Path, folder: pathlib.Path = records.FOLDER) -> None:
  """Does the missing and stale runs, but not of a model that another process has."""
  models = {f'{x} {y}': (x, y) for x in WORKLOADS for y in PERIODS}
  for name in protocol.claimed(list(models), locks, NAME):
    optimizer, width = models[name]
    data = board.stored(NAME, folder)
    dense = data.get(f'{name}; dense') or dense_runs(optimizer, width)
    for period in PERIODS[width]:
      key = f'{name}; {period}'
      today, start = program(optimizer, period), time.process_time()
      if not programs.is_done(NAME, folder, key, today):
        losses = local_runs(optimizer, width, period, dense, STEPS)
        new = {f'{name}; dense': dense, key: losses}
        with protocol.writing(locks):
          stamps = programs.stamped(NAME, folder, key, today, start)
          _save(board.stored(NAME, folder) | new, stamps, folder)


def _save(
  data: dict[str, Any], stamps: programs.Stamps, folder: pathlib.Path
) -> None:
  records.write(
    NAME,
    folder=folder,
    command='python -m experiments.workloads.lengths',
    kind='measured',
    seeds=SEEDS,
    note='The cost in steps of `local_steps`.',
    columns=[
      Column('Model and period'),
      *(Column(f'{x:,} steps', '', '.2f') for x in STEPS),
    ],
    rows=[
      [row_title(*key), *by_length] for key, by_length in costs_of(data).items()
    ],
    data=dict(sorted(data.items())),
    programs=stamps,
  )


if __name__ == '__main__':
  argparse.ArgumentParser(description=__doc__).parse_known_args()
  run(records.ROOT / 'runs' / NAME)
  tables.main([str(tables.WORKLOADS)])

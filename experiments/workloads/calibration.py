"""Measures whether a method predicts rare events as often as they occur, and writes the table."""

from __future__ import annotations

import argparse
import functools
from collections.abc import Callable

import flax.linen as nn
import jax
import numpy as np
import optax

import jax_dsgd as dsgd
from experiments import tables
from experiments.records import Column
from experiments.workloads import board, costs, suite, tasks, training
from jax_dsgd.trainer.config.base import CALLS

NAME = f'{board.NAME}-calibration'
_WORKERS, _EXAMPLES, _B2 = 8, 2**17, 0.95
_WORDS, _FREQUENT = 512, 64


def _task(
  draw: Callable[..., jax.typing.ArrayLike],
  loss: Callable[..., jax.Array],
  share: Callable[..., jax.Array],
  outputs: int = 1,
) -> tasks.Task:
  """Returns an MLP whose `accuracy` is its mean prediction over the true mean."""
  rng = np.random.default_rng(0)
  inputs = rng.standard_normal((_EXAMPLES, 64), 'f4')
  targets = np.asarray(draw(rng, inputs @ rng.normal(size=64) / 8))
  model = nn.Sequential(
    [nn.Dense(16), nn.relu, nn.Dense(outputs), jax.numpy.squeeze]
  )
  return tasks.Task(
    init=lambda key: model.init(key, inputs[:2]),
    loss=lambda params, x, y: loss(model.apply(params, x), y).mean(),
    train=(inputs, targets),
    test=(
      inputs,
      targets,
    ),  # So that the true mean is the one of the training data
    accuracy=lambda params, x, y: share(model.apply(params, x), y),
  )


def _zipf(rng: np.random.Generator, scores: np.ndarray) -> np.ndarray:
  weights = np.arange(1.0, _WORDS + 1) ** -1.5
  return rng.choice(_WORDS, len(scores), p=weights / weights.sum())


TASKS = {
  'Rare class': functools.partial(
    _task,
    lambda rng, z: np.float32(z - 5.1 > rng.logistic(size=len(z))),
    optax.sigmoid_binary_cross_entropy,
    lambda z, y: jax.nn.sigmoid(z).mean() / y.mean(),
  ),
  'Skewed targets': functools.partial(
    _task,
    lambda rng, z: np.float32(rng.lognormal(z / 2 - 0.6)),
    optax.squared_error,
    lambda z, y: z.mean() / y.mean(),
  ),
  'Rare words': functools.partial(
    _task,
    _zipf,
    optax.softmax_cross_entropy_with_integer_labels,
    lambda z, y: (
      jax.nn.softmax(z)[:, _FREQUENT:].sum() / (y >= _FREQUENT).sum()
    ),
    _WORDS,
  ),
}
COLUMNS = {f'{name}, {x}': (name, x) for name in TASKS for x in (8, 64)}
ENTRIES = {'dense': training.dense} | {x: getattr(dsgd, x) for x in CALLS}


def workload(entry: str, column: str = 'Rare class, 8') -> suite.Workload:
  """Returns a cell's task, with the clipping and the second moment of a language model's recipe."""
  name, examples = COLUMNS[column]

  def optimizer(schedule):
    return optax.chain(
      optax.clip_by_global_norm(1.0), optax.adamw(schedule, b2=_B2)
    )

  return suite.Workload(
    f'{entry}; {column}',
    lambda _: TASKS[name](),
    optimizer,
    0.01,
    1500,
    _WORKERS * examples,
    lambda x: 1 - x,
  )


def of_cell(entry: str, column: str) -> list[float]:
  """Returns the mean prediction over the true mean, for each seed."""
  given = workload(entry, column)
  run = training.trainer(given, given.task(''), ENTRIES[entry], _WORKERS)
  return [run(given.start, given.steps, x).accuracy or 0.0 for x in costs.SEEDS]


def program(entry: str) -> str:
  """Returns the hash of an entry."""
  return training.program(workload(entry), ENTRIES[entry], _WORKERS)


def main() -> None:
  """Measures the missing and stale rows."""
  board.run_rows(
    NAME,
    {x: program(x) for x in ENTRIES},
    lambda entry: [of_cell(entry, x) for x in COLUMNS],
    command='python -m experiments.workloads.calibration',
    seeds=costs.SEEDS,
    note='The mean prediction over the true mean, by task and examples per worker.',
    columns=[Column('Method'), *(Column(x, '', '.2f') for x in COLUMNS)],
  )
  tables.main([str(tables.WORKLOADS)])


if __name__ == '__main__':
  argparse.ArgumentParser(description=__doc__).parse_known_args()
  main()

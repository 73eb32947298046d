"""Measures the cost of each call with 2 to 128 workers, at a fixed batch per worker.

The workload `short` runs at its tuned and at its given learning rate. The same command resumes.
"""

from __future__ import annotations

import argparse
import functools

import jax

import jax_dsgd as dsgd
from experiments import tables
from experiments.records import Column
from experiments.workloads import board, costs, suite, training
from jax_dsgd.trainer.config.base import CALLS

NAME = 'workloads-scaling'
WORKERS = (2, 8, 32, 128)
_BATCH = 16


def _workload(workers: int, track: board.Track = board.TUNED) -> suite.Workload:
  return track.workloads['short']._replace(batch_size=_BATCH * workers)


@functools.cache
def _references(workers: int, mnist: str) -> list[costs.Reference]:
  """Returns dense training on both tracks. One worker computes it soonest."""
  workload = _workload(workers)
  train = training.trainer(workload, workload.task(mnist), training.dense, 1)
  return [
    costs.reference(_workload(workers, x), train, x.is_tuned)
    for x in (board.AS_GIVEN, board.TUNED)
  ]


def of_cells(entry: str, workers: int, mnist: str) -> list[float]:
  """Returns the untuned and the tuned cost, and the saving of bytes."""
  workload = _workload(workers)
  task = workload.task(mnist)
  train = training.trainer(workload, task, getattr(dsgd, entry), workers)
  references = _references(workers, mnist)
  runs = [
    [train(x.learning_rate, workload.steps, seed) for seed in costs.SEEDS]
    for x in references
  ]
  found = [
    x.cost([run.loss for run in y])
    for x, y in zip(references, runs, strict=True)
  ]
  nbytes = dsgd.ledger.payload_bytes(
    jax.eval_shape(task.init, jax.random.key(0))
  )
  dense = workload.steps * dsgd.planning.link_bytes(
    'all-reduce', nbytes, workers
  )
  return [*found, dense / runs[0][0].link_bytes]


def _row(entry: str, mnist: str) -> list[float]:
  cells = [of_cells(entry, x, mnist) for x in WORKERS]
  return [x[track] for track in (0, 1) for x in cells] + [cells[-1][-1]]


def program(entry: str) -> str:
  """Returns the hash of a call with the fewest and the most workers."""
  ends = WORKERS[0], WORKERS[-1]
  return ' '.join(
    training.program(_workload(x), getattr(dsgd, entry), x) for x in ends
  )


def main() -> None:
  """Measures the missing and stale rows."""
  parser = argparse.ArgumentParser(description=__doc__)
  parser.add_argument('mnist', help="the folder of MNIST's four IDX files")
  mnist = parser.parse_args().mnist
  columns = [
    Column(f'{x}, {y}', '', '.2f')
    for x in ('Untuned', 'Tuned')
    for y in WORKERS
  ]
  board.run_rows(
    NAME,
    {x: program(x) for x in CALLS},
    functools.partial(_row, mnist=mnist),
    command='python -m experiments.workloads.scaling MNIST',
    seeds=costs.SEEDS,
    note='The cost in steps, by track and number of workers.',
    columns=[
      Column('Method'),
      *columns,
      Column(f'Times fewer bytes, {WORKERS[-1]}', '', '.0f'),
    ],
  )
  tables.main([str(tables.WORKLOADS)])


if __name__ == '__main__':
  main()

"""Measures the four recipes of docs/compose.md on three workloads, and writes the table."""

from __future__ import annotations

import argparse
from typing import Any

import jax
import optax

import jax_dsgd as dsgd
from experiments import tables
from experiments.records import Column
from experiments.workloads import board, costs, training

NAME = f'{board.NAME}-compositions'
WORKLOADS = ('short', 'lstm', 'autoencoder')


def gossip_in_rounds(optimizer: Any, *, axis_name: str) -> Any:
  """Gossips once per round."""
  outer = dsgd.gossip(optax.sgd(1.0), axis_name=axis_name)
  return dsgd.transforms.local_steps(optimizer, outer, period=8)


def vote_in_rounds(optimizer: Any, *, axis_name: str) -> Any:
  """Votes once per round."""
  outer = dsgd.sign_momentum(optax.sgd(0.7, momentum=0.5), axis_name=axis_name)
  return dsgd.transforms.local_steps(optimizer, outer, period=8)


def by_group(optimizer: Any, *, axis_name: str) -> Any:
  """Keeps the vectors dense."""
  groups: Any = {
    False: training.dense(optimizer, axis_name=axis_name),
    True: dsgd.error_feedback(optimizer, axis_name=axis_name),
  }
  return optax.partition(
    groups, lambda p: jax.tree.map(lambda x: x.ndim > 1, p)
  )


# With the number of workers. After a dense mean, the two chips of a node are one worker.
ENTRIES = {
  'gossip once per round': (gossip_in_rounds, 8),
  'the vote once per round': (vote_in_rounds, 8),
  'two levels': (dsgd.error_feedback, 4),
  'a method per group': (by_group, 8),
}


def of_cell(entry: str, name: str, mnist: str) -> list[float]:
  """Returns the cost in steps, and the saving of bytes."""
  workload, dense = board.TUNED.workloads[name], board.references()[name]
  method, workers = ENTRIES[entry]
  train = training.trainer(workload, workload.task(mnist), method, workers)
  runs = [train(dense.learning_rate, workload.steps, x) for x in costs.SEEDS]
  share = (1 - 1 / workers) / (1 - 1 / workload.workers)
  saving = share * dense.link_bytes / runs[0].link_bytes
  return [dense.cost([x.loss for x in runs]), saving]


def program(entry: str) -> str:
  """Returns the hash of an entry."""
  return training.program(board.TUNED.workloads[WORKLOADS[0]], *ENTRIES[entry])


def main() -> None:
  """Measures the missing and stale rows."""
  parser = argparse.ArgumentParser(description=__doc__)
  parser.add_argument('mnist', help="the folder of MNIST's four IDX files")
  mnist = parser.parse_args().mnist
  kinds = {'cost': '.2f', 'saving': '.0f'}
  columns = [
    Column(f'{x}: {y}', '', kinds[y]) for x in WORKLOADS for y in kinds
  ]
  board.run_rows(
    NAME,
    {x: program(x) for x in ENTRIES},
    lambda entry: [y for x in WORKLOADS for y in of_cell(entry, x, mnist)],
    command='python -m experiments.workloads.compositions MNIST',
    seeds=costs.SEEDS,
    note='The cost in steps, and how many times fewer bytes a step sends than a dense all-reduce.',
    columns=[Column('Recipe'), *columns],
  )
  tables.main([str(tables.WORKLOADS)])


if __name__ == '__main__':
  main()

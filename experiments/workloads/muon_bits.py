"""Measures `quantized_all_reduce` around Muon with four and eight bits, and writes the table."""

from __future__ import annotations

import argparse
import functools

import jax_dsgd as dsgd
from experiments import tables
from experiments.records import Column
from experiments.workloads import board, costs, training

NAME = f'{board.NAME}-muon-bits'
_WORKLOAD = 'transformer'
ENTRIES = {
  f'quantized_all_reduce, {x} bits': functools.partial(
    dsgd.quantized_all_reduce, bits=x
  )
  for x in (4, 8)
}


def of_entry(entry: str) -> list[float]:
  """Returns the cost on the untuned and on the tuned track, and the saving of bytes."""
  row, saving = [], 0.0
  # The two tracks differ only in this workload's learning rate.
  workload = board.TUNED.workloads[_WORKLOAD]
  train = training.trainer(workload, workload.task(''), ENTRIES[entry])
  for track in board.AS_GIVEN, board.TUNED:
    dense = board.references(track=track)[_WORKLOAD]
    runs = [train(dense.learning_rate, workload.steps, x) for x in costs.SEEDS]
    row.append(dense.cost([x.loss for x in runs]))
    saving = dense.link_bytes / runs[0].link_bytes
  return [*row, saving]


def program(entry: str) -> str:
  """Returns the hash of an entry."""
  return training.program(board.TUNED.workloads[_WORKLOAD], ENTRIES[entry])


def main() -> None:
  """Measures the missing and stale rows."""
  board.run_rows(
    NAME,
    {x: program(x) for x in ENTRIES},
    of_entry,
    command='python -m experiments.workloads.muon_bits',
    seeds=costs.SEEDS,
    note=f'The cost in steps on `{_WORKLOAD}`.',
    columns=[
      Column('Method'),
      *(Column(x, '', '.2f') for x in ('Untuned', 'Tuned')),
      Column('Times fewer bytes', '', '.1f'),
    ],
  )
  tables.main([str(tables.WORKLOADS)])


if __name__ == '__main__':
  argparse.ArgumentParser(description=__doc__).parse_known_args()
  main()

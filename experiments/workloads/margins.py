"""Measures the stability margins of the workloads' entries, and writes their table."""

from __future__ import annotations

import argparse
import math
import time

import optax

import jax_dsgd as dsgd
from experiments import programs, records, tables
from experiments.records import Column
from experiments.workloads import board

NAME = f'{board.NAME}-margins'
_OTHERS = ('period 4', 'period 16', 'period 32', 'flat', 'four bits', 'delay 1')
_SHOWN = [x for x in board.ENTRIES if not x.endswith(_OTHERS)]


def of_entry(entry: str) -> dict[str, float | None]:
  """Returns an entry's margin around each kind of SGD; None if it refuses one."""
  method, workers = board.ENTRIES[entry]
  found = dsgd.testing.margins(method, workers=workers)
  return {name: None if math.isnan(x) else x for name, x in found.items()}


def program(entry: str) -> str:
  """Returns the hashes of an entry around SGD without and with momentum."""
  method, workers = board.ENTRIES[entry]
  optimizers = optax.sgd(0.1), optax.sgd(0.1, 0.9), optax.sgd(0.1, 0.9, True)
  if method is dsgd.sign_momentum:  # The vote refuses SGD without a momentum.
    optimizers = optimizers[1:]
  return ' '.join(
    programs.of_steps(method(x, axis_name=programs.AXIS), workers)
    for x in optimizers
  )


def main() -> None:
  """Measures the missing and stale rows."""
  found = board.stored(NAME, records.FOLDER)
  for entry in _SHOWN:
    today, start = program(entry), time.process_time()
    if programs.is_done(NAME, records.FOLDER, entry, today):
      continue
    found[entry] = of_entry(entry)
    records.write(
      NAME,
      command='python -m experiments.workloads.margins',
      kind='measured',
      note='The largest stable learning rate, over that of dense training.',
      columns=[Column('Method'), *(Column(x, '', '.2f') for x in found[entry])],
      rows=[[x, *found[x].values()] for x in _SHOWN if x in found],
      data=found,
      programs=programs.stamped(NAME, records.FOLDER, entry, today, start),
    )
  tables.main([str(tables.WORKLOADS)])


if __name__ == '__main__':
  argparse.ArgumentParser(description=__doc__).parse_known_args()
  main()

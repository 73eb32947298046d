"""Measures the stability margins of the workloads' entries, and writes their table."""

from __future__ import annotations

import jax_dsgd as dsgd
from experiments import records, tables
from experiments.records import Column
from experiments.workloads import board

NAME = f'{board.NAME}-margins'
_OTHERS = ('period 4', 'period 16', 'period 32', 'four bits', 'delay 1')
_SHOWN = [x for x in board.ENTRIES if not x.endswith(_OTHERS)]


def of_entry(entry: str) -> dict[str, float]:
  """Returns an entry's margin around each kind of SGD."""
  method, workers = board.ENTRIES[entry]
  return dsgd.testing.margins(method, workers=workers)


def main() -> None:
  """Runs the command."""
  found = {x: of_entry(x) for x in _SHOWN}
  optimizers = next(iter(found.values()))
  records.write(
    NAME,
    command='python -m experiments.workloads.margins',
    kind='measured',
    note='The largest stable learning rate, over that of dense training.',
    columns=[Column('Method'), *(Column(x, '', '.2f') for x in optimizers)],
    rows=[[entry, *x.values()] for entry, x in found.items()],
  )
  tables.main([str(records.ROOT / 'docs' / 'workloads.md')])


if __name__ == '__main__':
  main()

"""Runs the six methods on the workloads without a current result, and writes tables and figure.

The same command resumes. Several processes share the workloads between them.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Sequence

from experiments import records, tables
from experiments.leaderboard import protocol
from experiments.workloads import board, figure
from jax_dsgd._internal import checks

_LOCKS = records.ROOT / 'runs' / board.NAME
_FIGURE = records.ROOT / 'docs' / '_static' / 'workloads.png'


def main(argv: Sequence[str] | None = None) -> None:
  """Runs the command."""
  parser = argparse.ArgumentParser(
    prog='python -m experiments.workloads', description=__doc__
  )
  parser.add_argument(
    'mnist',
    help="the folder of MNIST's four IDX files; WikiText-2 is read from its parent",
  )
  parser.add_argument('workloads', nargs='*', help='by default all')
  parser.add_argument(
    '--as-given', action='store_true', help='the track without tuning'
  )
  parser.add_argument(
    '--only', nargs='+', metavar='ENTRY', help='columns; by default all'
  )
  args = parser.parse_args(argv)
  track = board.AS_GIVEN if args.as_given else board.TUNED
  names = args.workloads or list(track.workloads)
  try:
    for name in names:
      checks.choice('a workload', name, list(track.workloads))
    for entry in args.only or ():
      checks.choice('--only', entry, track.columns)
    board.run(names, args.mnist, _LOCKS, track=track, only=args.only)
  except (ValueError, FileNotFoundError) as error:
    sys.exit(f'workloads: {error}')
  except KeyboardInterrupt:
    sys.exit('workloads: interrupted; the same command resumes')
  with protocol.writing(_LOCKS):
    tables.main([str(tables.WORKLOADS)])
    figure.draw().savefig(_FIGURE)
  print(tables.of_result(track.name))


if __name__ == '__main__':
  main()

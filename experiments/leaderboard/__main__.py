"""Tunes and runs the entries that have no result yet, and writes tables and figure.

  python -m experiments.leaderboard [ENTRY ...] [--check | --pretrained]

The same command resumes. Several processes share the entries between them.
"""

from __future__ import annotations

import argparse
import functools
import sys
from collections.abc import Sequence

from experiments import records, tables
from experiments.leaderboard import (
  board,
  entry,
  figure,
  protocol,
  task,
  training,
)
from jax_dsgd import checks

_LOCKS = records.ROOT / 'runs' / 'leaderboard'
_PAGE = records.ROOT / 'docs' / 'leaderboard.md'
_FIGURE = records.ROOT / 'docs' / '_static' / 'leaderboard.png'


def main(argv: Sequence[str] | None = None) -> None:
  """Runs the command."""
  parser = argparse.ArgumentParser(
    prog=board.COMMAND,
    description=__doc__,
    formatter_class=argparse.RawDescriptionHelpFormatter,
  )
  parser.add_argument('entries', nargs='*', help='by default all')
  mode = parser.add_mutually_exclusive_group()
  mode.add_argument(
    '--check', action='store_true', help='rerun one seed, and compare'
  )
  mode.add_argument(
    '--pretrained', action='store_true', help='fine-tune with the best three'
  )
  try:
    _run(parser.parse_args(argv))
  except ValueError as error:
    sys.exit(f'leaderboard: {error}')
  except KeyboardInterrupt:
    sys.exit('leaderboard: interrupted; the same command resumes')


def _run(args: argparse.Namespace) -> None:
  results = board.Board(task.SCRATCH, entry.load_all())
  for name in args.entries:
    checks.choice('an entry', name, list(results.entries))
  trained = task.PRETRAINED if args.pretrained else task.SCRATCH
  trainer = functools.cache(lambda: training.Trainer(trained))
  if args.check:
    for name in args.entries or results.finished():
      protocol.check(results, name, trainer)
    return

  if args.pretrained:
    protocol.fine_tune(results, trainer)
  else:
    protocol.run(results, args.entries or [*results.entries], trainer, _LOCKS)
  with protocol.writing(_LOCKS):
    results.save({})
    tables.main([str(_PAGE)])
    figure.draw(results).savefig(_FIGURE)
  name = protocol.PRETRAINED if args.pretrained else board.NAME
  print(tables.markdown(records.read(name)))


if __name__ == '__main__':
  main()

"""Tunes and runs the entries without a current result, and writes tables and figure.

  python -m experiments.leaderboard [ENTRY ...] [--non-iid] [--check]
  python -m experiments.leaderboard [ENTRY ...] --study NAME [FILE ...]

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
  boards,
  figure,
  protocol,
  studies,
  training,
)
from jax_dsgd._internal import checks

_LOCKS = records.ROOT / 'runs' / 'leaderboard'
_PAGES = [str(tables.LEADERBOARD)]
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
    '--non-iid', action='store_true', help='the task with a text per worker'
  )
  mode.add_argument(
    '--study',
    nargs='+',
    metavar=('NAME', 'FILE'),
    help=f'a small board: {", ".join(studies.STUDIES)}',
  )
  parser.add_argument(
    '--check', action='store_true', help='rerun one seed, and compare'
  )
  try:
    _run(parser.parse_args(argv))
  except (ValueError, FileNotFoundError) as error:
    sys.exit(f'leaderboard: {error}')
  except KeyboardInterrupt:
    sys.exit('leaderboard: interrupted; the same command resumes')


def _run(args: argparse.Namespace) -> None:
  if args.study:
    if args.check:
      raise ValueError('--study takes no --check')
    name, *files = args.study
    checks.choice('--study', name, list(studies.STUDIES))
    studies.run(name, files, _LOCKS, only=args.entries)
    with protocol.writing(_LOCKS):
      tables.main(_PAGES)
    print(tables.of_result(studies.result_name(name)))
    return
  make = boards.non_iid if args.non_iid else boards.scratch
  results = make(args.entries)
  trainer = functools.cache(lambda: training.Trainer(results.task))
  if args.check:
    for name in args.entries or results.finished():
      protocol.check(results, name, trainer)
    return

  protocol.run(results, args.entries or [*results.entries], trainer, _LOCKS)
  with protocol.writing(_LOCKS):
    results.save({})
    tables.main(_PAGES)
    if results.name == board.NAME:
      figure.draw(results).savefig(_FIGURE)
  print(tables.of_result(results.name))


if __name__ == '__main__':
  main()

"""Reruns one cheap cell of every stored result, and lists those that moved.

  python -m experiments.recheck [RESULT ...] [--data=DATA]

DATA is a folder with the data sets that experiments/results/README.md lists. A result that needs
something which this machine lacks is skipped. The status is 1 if a cell has moved
or its run has failed. At the same commit, the same command resumes.
"""

from __future__ import annotations

import argparse
import collections
import os
import pathlib
import sys
import time
from collections.abc import Sequence

from experiments.recheck import cells, running
from jax_dsgd._internal import checks


def main(argv: Sequence[str] | None = None) -> None:
  """Prints a line per result, and then the names by status."""
  parser = argparse.ArgumentParser(
    prog='python -m experiments.recheck',
    description=__doc__,
    formatter_class=argparse.RawDescriptionHelpFormatter,
  )
  parser.add_argument('results', nargs='*', help='by default all')
  parser.add_argument('--data', help='by default $JAX_DSGD_DATA')
  parser.add_argument('--workdir', type=pathlib.Path, default='runs/recheck')
  flags = parser.parse_args(argv)
  if flags.data:
    os.environ['JAX_DSGD_DATA'] = os.path.abspath(flags.data)
  names = list(cells.load_all())
  try:
    for name in flags.results:
      checks.choice('a result', name, names)
  except ValueError as error:
    sys.exit(f'recheck: {error}')

  by_status = collections.defaultdict(list)
  for name in flags.results or names:
    start = time.monotonic()
    outcome = running.recheck(name, flags.workdir)
    print(f'{name} {outcome} ({time.monotonic() - start:.0f} s)', flush=True)
    by_status[outcome.partition(':')[0]].append(name)
  print(f'\nhold: {len(by_status.pop("holds", []))}')
  for status, names in sorted(by_status.items()):
    print(f'{status}: {", ".join(names)}')
  sys.exit(int(bool(by_status.keys() - {'skipped'})))


if __name__ == '__main__':
  main()

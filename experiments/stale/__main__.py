"""Lists the results whose runs have not measured today's program, with the time of a rerun.

  python -m experiments.stale [RESULT ...] [--runs]
  python -m experiments.stale RESULT ... --renew [--only=TEXT] [--data=DATA]

After a harmless change or a new JAX, `--renew` repeats the first seed of each stale run, and
stores today's hash if it is reproduced. The status is 1 if a run stays stale.
"""

from __future__ import annotations

import argparse
import os
import pathlib
import sys
from collections.abc import Mapping, Sequence

from experiments import programs, records, tables
from experiments.recheck import cells
from experiments.stale import runs
from jax_dsgd._internal import checks


def renew(
  name: str, only: str = '', folder: pathlib.Path = records.FOLDER
) -> None:
  """Stores today's hash with each stale run that is reproduced. The figures stay."""
  for key, run in programs.stale_runs(name, folder).items():
    if only not in key:
      continue
    if run.repeat is None:
      outcome = 'has no seed to repeat alone; run the command of its table'
    elif run.repeat():
      record, outcome = records.read(name, folder), 'renewed'
      stamp = {**record.programs.get(key, {}), 'hash': run.program()}
      fields = vars(record) | {'programs': {**record.programs, key: stamp}}
      records.write(name, folder=folder, **fields)
    else:
      outcome = 'not reproduced'
    print(f'{name}: {key}: {outcome}', flush=True)


def cpu_minutes(
  record: records.Record, stale: Mapping[str, programs.Run]
) -> float | None:
  """Returns the time of a result's own stale runs; None if it is not known."""
  seconds = [
    record.programs.get(key, {}).get('cpu_seconds', run.cpu_seconds)
    for key, run in stale.items()
    if not run.result
  ]
  return None if None in seconds else sum(seconds) / 60


def main(argv: Sequence[str] | None = None) -> None:
  """Prints a line per stale result."""
  parser = argparse.ArgumentParser(
    prog='python -m experiments.stale',
    description=__doc__,
    formatter_class=argparse.RawDescriptionHelpFormatter,
  )
  parser.add_argument(
    'results', nargs='*', help='by default all that the manual shows'
  )
  parser.add_argument('--runs', action='store_true', help='name each stale run')
  parser.add_argument('--renew', action='store_true')
  parser.add_argument(
    '--only', default='', help='renew the runs with this in their name'
  )
  parser.add_argument('--data', help='by default $JAX_DSGD_DATA')
  flags = parser.parse_args(argv)
  if flags.data:
    os.environ['JAX_DSGD_DATA'] = flags.data
  names = flags.results or [x for x in records.names() if x in runs.TABLES]
  try:
    for name in names:
      checks.choice('a result', name, sorted(runs.TABLES))
    if flags.renew:
      for name in names:
        renew(name, flags.only)
      tables.main([])
  except (ValueError, FileNotFoundError, cells.UnavailableError) as error:
    sys.exit(f'stale: {error}')

  times = []
  print(f'{"result":<24}stale runs  CPU minutes  command')
  for name in names:
    if stale := programs.stale_runs(name):
      record = records.read(name)
      times.append(cpu_minutes(record, stale))
      count = f'{len(stale)} of {len(programs.runs(name, record))}'
      minutes = 'unknown' if times[-1] is None else f'{times[-1]:.0f}'
      print(f'{name:<24}{count:>10}{minutes:>13}  {record.command}', flush=True)
      if flags.runs:
        print(*(f'  {key}' for key in stale), sep='\n')
  bound = 'more than' if None in times else 'about'
  print(
    f'stale results: {len(times)}, with {bound} {sum(filter(None, times)):.0f} CPU minutes'
  )
  sys.exit(int(bool(times)))


if __name__ == '__main__':
  main()

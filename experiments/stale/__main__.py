"""Lists the results whose runs have not measured today's program, with the time of a rerun.

  python -m experiments.stale [RESULT ...] [--required] [--runs]
  python -m experiments.stale RESULT ... --renew [--only=TEXT] [--data=DATA]
  python -m experiments.stale [RESULT ...] --carry-from=PYTHON

After a harmless change, `--renew` repeats the first seed of each stale run, and stores today's
hash if it is reproduced. A run that another JAX has hashed is not stale, but unchecked.
`--carry-from` checks it in a PYTHON with that JAX, and stores the hash of this JAX without a
rerun. The status is 1 if a run stays stale or unchecked.
"""

from __future__ import annotations

import argparse
import json
import os
import pathlib
import subprocess
import sys
from collections.abc import Collection, Mapping, Sequence

import jax

from experiments import programs, records
from experiments.stale import runs
from jax_dsgd._internal import checks

# Prints the version of JAX, and the hashes that it gives to the runs of a result.
_PRINT_HASHES = """
import json, pathlib, sys, jax
from experiments import programs, records
name, folder = sys.argv[1:]
runs = programs.runs(name, records.read(name, pathlib.Path(folder)))
print(json.dumps([jax.__version__, {key: x.program() for key, x in runs.items()}]))
"""


def _store_hash(
  name: str, folder: pathlib.Path, key: str, program: str
) -> None:
  """Gives a run a hash of this JAX. With '', it is stale under every JAX."""
  stamps = programs.stamps(name, folder)
  stamps[key] = stamps.get(key, {}) | {'hash': program, 'jax': jax.__version__}
  fields = vars(records.read(name, folder)) | {'programs': stamps}
  records.write(name, folder=folder, **fields)


def renew(
  name: str, only: str = '', folder: pathlib.Path = records.FOLDER
) -> None:
  """Stores today's hash with each stale or unchecked run that is reproduced. The figures stay."""
  unchecked = programs.unchecked_runs(name, folder)
  for key, run in (programs.stale_runs(name, folder) | unchecked).items():
    if only not in key:
      continue
    if run.repeat is None:
      outcome = 'has no seed to repeat alone; run the command of its table'
    elif run.repeat():
      outcome = 'renewed'
      _store_hash(name, folder, key, run.program())
    else:
      outcome = 'not reproduced'
      if key in unchecked:
        _store_hash(name, folder, key, '')
    print(f'{name}: {key}: {outcome}', flush=True)


def carry(
  name: str, python: str, folder: pathlib.Path = records.FOLDER
) -> None:
  """Replaces the hashes of the JAX of `python` by those of this one. Stale runs stay stale."""
  unchecked = programs.unchecked_runs(name, folder)
  own = {key: run for key, run in unchecked.items() if not run.result}
  if not own:
    return
  command = [python, '-c', _PRINT_HASHES, name, str(folder)]
  # Both versions of JAX lower the source of this checkout.
  env = os.environ | {'PYTHONPATH': str(records.ROOT)}
  output = subprocess.check_output(command, env=env, text=True)
  other_jax, other_hashes = json.loads(output.splitlines()[-1])
  stamps = programs.stamps(name, folder)
  for key, run in own.items():
    if stamps[key]['jax'] == other_jax:
      is_current = stamps[key]['hash'] == other_hashes[key]
      _store_hash(name, folder, key, run.program() if is_current else '')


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


def _report(
  names: Sequence[str], rows: Mapping[str, Collection[str]], names_runs: bool
) -> bool:
  """Prints the stale and unchecked results, and returns whether there are any."""
  times = []
  unchecked = []
  print(f'{"result":<24}stale runs  CPU minutes  command')
  for name in names:
    if programs.unchecked_runs(name, rows=rows.get(name, ())):
      unchecked.append(name)
    if stale := programs.stale_runs(name, rows=rows.get(name, ())):
      record = records.read(name)
      times.append(cpu_minutes(record, stale))
      count = f'{len(stale)} of {len(programs.runs(name, record))}'
      minutes = 'unknown' if times[-1] is None else f'{times[-1]:.0f}'
      print(f'{name:<24}{count:>10}{minutes:>13}  {record.command}', flush=True)
      if names_runs or name in rows:
        print(*(f'  {key}' for key in stale), sep='\n')
  bound = 'more than' if None in times else 'about'
  print(
    f'stale results: {len(times)}, with {bound} {sum(filter(None, times)):.0f} CPU minutes'
  )
  if unchecked:
    print(
      f'unchecked, since a JAX other than {jax.__version__} has hashed them: '
      f'{", ".join(unchecked)}\nUse that JAX, or pass --carry-from=PYTHON.'
    )
  return bool(times or unchecked)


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
  parser.add_argument(
    '--required', action='store_true', help='list only what a release requires'
  )
  parser.add_argument('--runs', action='store_true', help='name each stale run')
  parser.add_argument('--renew', action='store_true')
  parser.add_argument(
    '--only', default='', help='renew the runs with this in their name'
  )
  parser.add_argument('--data', help='by default $JAX_DSGD_DATA')
  parser.add_argument(
    '--carry-from', metavar='PYTHON', help='has the JAX of the stored hashes'
  )
  flags = parser.parse_args(argv)
  if flags.data:
    os.environ['JAX_DSGD_DATA'] = flags.data
  names = [x for x in records.names() if x in runs.TABLES]
  rows = {}
  if flags.required:
    names = [*runs.REQUIRED_TABLES, *runs.REQUIRED_ROWS]
    rows = runs.REQUIRED_ROWS
  names = flags.results or names
  try:
    for name in names:
      checks.choice('a result', name, sorted(runs.TABLES))
    if flags.carry_from:
      for name in names:
        carry(name, flags.carry_from)
    if flags.renew:
      for name in names:
        renew(name, flags.only)
  except (ValueError, FileNotFoundError) as error:
    sys.exit(f'stale: {error}')
  except subprocess.CalledProcessError:
    sys.exit(f'stale: {flags.carry_from} could not lower the programs')
  sys.exit(int(_report(names, rows, flags.runs)))


if __name__ == '__main__':
  main()

"""Reruns experiments of published papers, and prints their tables.

  python -m experiments.papers psp one_shot
  python -m experiments.papers sasg --data=DATA --record

DATA is a folder with mnist/ and the LIBSVM files a9a and heart_scale, as far as the
experiment needs them. The same command resumes: finished runs in the workdir are
reused, so delete it to measure anew. `--record` writes experiments/results.
"""

from __future__ import annotations

import argparse
import importlib
import os
import pathlib
import sys
from collections.abc import Sequence

from experiments import records
from experiments.benchmarks import hosts, reporting
from experiments.papers import study
from jax_dsgd.trainer import start_up


def show(name: str, *, record: bool) -> None:
  """Runs what is missing of an experiment, and prints its table."""
  module = importlib.import_module(f'{__package__}.{name}')
  origin = records.origin()
  result = module.table()
  table = reporting.Table(
    f'paper_{name}', name, result.rows, result.kind, result.seeds, result.note
  )
  print(f'{name}\n{table.text()}\n', flush=True)
  if record:
    data = ' --data=DATA' if result.needs_data else ''
    command = f'python -m {__package__} {name}{data} --record'
    fields = table.fields() | origin
    fields['command'] = command
    records.write(table.name, **fields)


def main(argv: Sequence[str] | None = None) -> None:
  """Shows each experiment of the command line."""
  parser = argparse.ArgumentParser(
    description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
  )
  parser.add_argument('names', nargs='+', choices=study.experiments())
  parser.add_argument('--data', help='by default $JAX_DSGD_DATA')
  parser.add_argument('--workdir', type=pathlib.Path, default='runs/papers')
  parser.add_argument('--record', action='store_true')
  flags = parser.parse_args(argv)
  if flags.data:
    os.environ['JAX_DSGD_DATA'] = os.path.abspath(flags.data)
  start_up.cache_compilations()
  start_up.keep_freed_memory()
  try:
    with study.resuming(flags.workdir):
      for name in flags.names:
        show(name, record=flags.record)
  except (study.DataError, hosts.NotPermittedError) as error:
    sys.exit(f'error: {error}')


if __name__ == '__main__':
  main()

"""Runs the sweep of a config, and writes its file in experiments/results.

  python -m experiments.rerun digits [--workdir=runs] [--check [--seeds=1]]

The same command resumes an interrupted sweep. Finished runs in WORKDIR/CONFIG are
reused, so delete that folder to measure anew. With `--check`, the result file is
not written, but compared with the runs, or with those of its first seeds.
"""

from __future__ import annotations

import argparse
import itertools
import json
import pathlib
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from experiments import programs, records, summaries, tables
from jax_dsgd import trainer
from jax_dsgd.trainer import sweeps
from jax_dsgd.trainer.assembly import build
from jax_dsgd.trainer.config import base
from jax_dsgd.trainer.results import metrics, runs


def measure(
  name: str, workdir: pathlib.Path, seeds: int | None = None
) -> dict[str, Any]:
  """Runs what is missing of a config's sweep, and returns the fields of its record.

  Raises:
    ValueError: the sweep failed, or a run diverged.
  """
  summary = summaries.SUMMARIES[name]
  seeds = seeds or summary.seeds
  config = str(records.ROOT / 'configs' / f'{name}.py')
  workdir = workdir.resolve() / name
  folders = [
    pathlib.Path(setting.folder(str(workdir)))
    for setting in sweeps.settings(config, seeds=seeds)
  ]

  def missing():
    return [x for x in folders if not (x / metrics.SUMMARY).exists()]

  stamp = workdir / 'origin.json'
  if len(missing()) < len(folders) and not stamp.exists():
    raise ValueError(f'{workdir} has runs of an unknown commit; delete it')
  if missing():
    _stamp(stamp, name, resumed=len(missing()) < len(folders))
    command = [sys.executable, '-m', 'jax_dsgd.trainer', 'sweep']
    command += [*summary.flags, f'--config={config}']
    command += [f'--workdir={workdir}', f'--seeds={seeds}']
    subprocess.run(command, cwd=records.ROOT, check=False)
  if unfinished := missing():
    raise ValueError(f'{unfinished[0]} did not reach its last step')
  return {
    'command': f'python -m experiments.rerun {name}',
    **json.loads(stamp.read_text()),
    **summaries.fields(summary, runs.load([str(x) for x in folders])),
  }


def program(
  method: str, fields: Mapping[str, Any] | None = None, config: str = 'methods'
) -> str:
  """Returns the hash of a variant of a config."""
  built = build.experiment(
    trainer.load_config(f'{config}:{method}', fields or {})
  )
  return programs.of_steps(built.tx, built.workers.count, built.shapes)


def _stamp(file: pathlib.Path, name: str, *, resumed: bool) -> None:
  """Stores the origin of a sweep. One that resumes at another commit counts as modified."""
  origin = records.origin()
  if resumed:
    first = json.loads(file.read_text())
    changed = origin['modified'] or origin['commit'] != first['commit']
    origin = {**first, 'modified': first['modified'] or changed}
  elif name == 'methods':
    origin['programs'] = {x: {'hash': program(x)} for x in base.METHODS}
  elif name == 'compose':
    rows = programs.runs(name, records.read(name))
    origin['programs'] = {x: {'hash': y.program()} for x, y in rows.items()}
  file.parent.mkdir(parents=True, exist_ok=True)
  file.write_text(json.dumps(origin))


def differences(stored: records.Record, fresh: records.Record) -> Iterator[str]:
  """Yields a line for each cell of a stored table that a new run does not confirm.

  Bytes that no seed changes must be equal. Other means, over the seeds that both
  have, must agree within the stored standard deviation, or one unit of the last
  digit shown.
  """
  names = [row[0] for row in stored.rows]
  titles = {column.title for column in fresh.columns}
  has_columns = all(column.title in titles for column in stored.columns)
  if names != [row[0] for row in fresh.rows] or not has_columns:
    yield 'the tables have different rows or columns'
    return
  for name, column in itertools.product(names, stored.columns):
    old = stored.cell(name, column.title)
    new = fresh.cell(name, column.title)
    if not _agree(old, new, column, len(fresh.seeds)):
      texts = [tables.cell_text(cell, column) for cell in (old, new)]
      yield f'{name}, {column.title}: stored {texts[0]}, got {texts[1]}'


def _agree(old: Any, new: Any, column: records.Column, seeds: int) -> bool:
  if isinstance(old, str | None) or isinstance(new, str | None):
    return old == new
  if isinstance(old, int):
    return old == new
  _, std = records.mean_and_std(old)
  stored, _ = records.mean_and_std(
    old[:seeds] if isinstance(old, list) else old
  )
  decimals = len(tables.cell_text(stored, column).partition('.')[2])
  tolerance = max(std, 10.0**-decimals / column.scale)
  return abs(stored - records.mean_and_std(new)[0]) <= tolerance


def check(
  name: str,
  workdir: pathlib.Path,
  seeds: int | None = None,
  folder: pathlib.Path = records.FOLDER,
) -> list[str]:
  """Returns the differences between a result file and the runs of its config."""
  stored = records.read(name, folder)
  fields = measure(name, workdir, seeds)
  fresh = records.write(name, folder=workdir / name, **fields)
  return list(differences(stored, fresh))


def main(argv: Sequence[str] | None = None) -> None:
  """Writes or checks the result of each config."""
  parser = argparse.ArgumentParser(
    description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
  )
  parser.add_argument(
    'configs', nargs='+', choices=summaries.SUMMARIES, metavar='CONFIG'
  )
  parser.add_argument('--workdir', type=pathlib.Path, default='runs')
  parser.add_argument('--check', action='store_true')
  parser.add_argument('--seeds', type=int)
  flags = parser.parse_args(argv)
  if flags.seeds is not None and not (flags.check and flags.seeds >= 1):
    sys.exit(f'--seeds needs --check and must be >= 1, got {flags.seeds}')
  failed = False
  for name in flags.configs:
    try:
      if flags.check:
        lines = check(name, flags.workdir, flags.seeds)
        failed = failed or bool(lines)
        print(*(f'{name}: {x}' for x in lines or ['confirmed']), sep='\n')
      else:
        records.write(name, **measure(name, flags.workdir))
        print(tables.of_result(name))
    except ValueError as error:
      sys.exit(str(error))
  sys.exit(int(failed))


if __name__ == '__main__':
  main()

"""Measures the cell of a result in a process of its own."""

from __future__ import annotations

import multiprocessing
import os
import pathlib
import tempfile

from experiments import records
from experiments.benchmarks import hosts
from experiments.papers import study
from experiments.recheck import cells

_UNAVAILABLE = cells.UnavailableError, study.DataError, hosts.NotPermittedError


def _measure(name: str, results: pathlib.Path, outcome: pathlib.Path) -> None:
  """Writes a result's status and its reason to `outcome`, and all output to a log."""
  with outcome.with_suffix('.log').open('w') as log:
    os.dup2(log.fileno(), 1)
    os.dup2(log.fileno(), 2)
  cell, record = cells.load_all()[name], records.read(name, results)
  try:
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
      new = cell.measure(record, pathlib.Path(folder))
  except _UNAVAILABLE as error:
    outcome.write_text(f'skipped: {error}')
    return
  holds, line = cell.compare(record, new)
  outcome.write_text(f'{"holds" if holds else "moved"}: {line}')


def recheck(
  name: str, workdir: pathlib.Path, results: pathlib.Path = records.FOLDER
) -> str:
  """Measures a result's cell in a new process, and returns 'STATUS: REASON'."""
  origin = records.origin()
  code = origin['commit'] + '-modified' * origin['modified']
  outcome = workdir.resolve() / code / f'{name}.txt'
  outcome.parent.mkdir(parents=True, exist_ok=True)
  is_done = outcome.exists() and outcome.read_text().startswith('holds')
  if origin['modified'] or not is_done:
    outcome.write_text(f'failed: see {outcome.with_suffix(".log")}')
    process = multiprocessing.get_context('spawn').Process(
      target=_measure, args=(name, results, outcome)
    )
    process.start()
    process.join()
  return outcome.read_text()

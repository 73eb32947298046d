"""The cells of the papers' experiments, with the hyperparameters that were tuned."""

from __future__ import annotations

from pathlib import Path

from experiments.recheck.cells import cell
from experiments.records import Record


@cell('paper_psp', 'pSSP', 'Our steps per worker')
def _psp(stored: Record, folder: Path) -> float:
  from experiments.papers import psp

  return psp.run('pSSP', stored.seeds[0])['mean']

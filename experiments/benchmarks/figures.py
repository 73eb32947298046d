"""Draws the figure of the benchmark `stragglers` from experiments/results.

python -m experiments.benchmarks.figures
"""

from __future__ import annotations

import argparse
import pathlib
from collections.abc import Sequence

from matplotlib.figure import Figure

from experiments import records


def stragglers(record: records.Record) -> Figure:
  """Draws each system's measured seconds per 1,000 examples, and their prediction."""
  names = sorted(
    (row[0] for row in record.rows), key=lambda x: record.cell(x, 'Measured')
  )
  measured = [1000 / record.cell(x, 'Measured') for x in names]
  simulated = [1000 / record.cell(x, 'Simulated') for x in names]
  image = Figure(figsize=(7, 4.6), layout='constrained', dpi=110)
  axes = image.subplots()
  axes.barh(names, measured, color='#56B4E9', label='measured on Ray')
  axes.plot(simulated, names, 'k|', markersize=12, label='simulated')
  axes.set_xlabel('seconds per 1,000 examples, with one worker 5 times slower')
  axes.spines[['top', 'right']].set_visible(False)
  axes.legend(frameon=False)
  return image


def main(argv: Sequence[str] | None = None) -> None:
  """Writes stragglers.png."""
  parser = argparse.ArgumentParser(description=__doc__)
  static = records.ROOT / 'docs' / '_static'
  parser.add_argument('--folder', type=pathlib.Path, default=static)
  folder = parser.parse_args(argv).folder
  folder.mkdir(parents=True, exist_ok=True)
  stragglers(records.read('ray_throughput')).savefig(folder / 'stragglers.png')


if __name__ == '__main__':
  main()

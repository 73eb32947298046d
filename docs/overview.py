"""Draws the figure that opens README: what the library is for, in three comparisons.

`python docs/overview.py runs` reads the sweeps in runs/digits, runs/gossip and
runs/stragglers, and writes docs/_static/overview.png.
"""

from __future__ import annotations

import pathlib
import sys

import matplotlib.figure

from jax_dsgd import plots
from jax_dsgd.trainer.results import report

DOCS = pathlib.Path(__file__).parent

# Sweep, title and subtitle; the measure, what it is drawn against, its unit, and
# the text of its axis; then the runs and their names.
PANELS = [
  (
    'digits',
    ('Fewer bytes', 'eight workers learn digits'),
    ('test_loss', 'bytes_on_link', 'bytes', 'sent on a link'),
    {'allreduce': 'all-reduce', 'ef_sign': 'signs', 'topk': 'top 1 %'},
  ),
  (
    'gossip',
    ('Decentralized', 'sixteen workers on a ring know two digits each'),
    ('test_loss_worst', 'step', 'steps', 'step'),
    {
      'allreduce': 'all-reduce',
      'dsgdm': 'gossip',
      'momentum_tracking': 'with tracking',
    },
  ),
  (
    'stragglers',
    ('Machines of uneven speed', 'two of twenty are five times slower'),
    ('test_loss', 'simulated_seconds', 'seconds', 'simulated seconds'),
    {'bsp': 'wait for all (BSP)', 'psp': 'for one (PSP)'},
  ),
]


def main(folder: str) -> None:
  """Draws the figure from the sweeps in a folder."""
  image = matplotlib.figure.Figure(
    figsize=(13, 4), layout='constrained', dpi=110
  )
  for axes, panel in zip(image.subplots(1, 3), PANELS, strict=True):
    sweep, (title, subtitle), (measure, along, unit, text), names = panel
    workdirs = sorted(map(str, pathlib.Path(folder, sweep).glob('[0-9]*')))
    runs = {run.name: run for run in report.load(workdirs)}
    lines = {
      label: runs[name].column(measure, along=along)
      for name, label in names.items()
    }
    whose = "worst worker's " if measure.endswith('_worst') else ''
    plots.curves(axes, lines, along=unit, measure=f'{whose}test loss')
    axes.set_xlabel(text)
    axes.set_title(title, loc='left', fontsize=14, pad=22)
    axes.text(0, 1.03, subtitle, transform=axes.transAxes, color='#555555')
  image.savefig(DOCS / '_static' / 'overview.png')


if __name__ == '__main__':
  main(sys.argv[1])

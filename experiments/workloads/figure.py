"""Draws the cost of each method against its saving of bytes."""

from __future__ import annotations

import pathlib

import numpy as np
from matplotlib import ticker
from matplotlib.figure import Figure

from experiments import records
from experiments.leaderboard.figure import color_of
from experiments.workloads import board, suite


def draw(folder: pathlib.Path = records.FOLDER) -> Figure:
  """Returns a point per run with eight workers and no delay, and each method's median."""
  canvas = Figure(figsize=(10, 4.4), layout='constrained', dpi=110)
  axes = canvas.subplots()
  for entry, points in board.points(folder).items():
    if board.ENTRIES[entry][1] != 8 or 'delay' in entry or not points:
      continue
    color = color_of(entry.partition(',')[0].replace('_', ' '))
    for name, point in points.items():
      face = color if name in suite.TEST else 'none'
      axes.plot(*point, 'o', color=color, markerfacecolor=face, markersize=4)
    saving, cost = np.median(list(points.values()), 0)
    axes.plot(
      saving,
      cost,
      's' if ',' in entry else 'D',
      color=color,
      markersize=9,
      markeredgecolor='black',
      label=f'{entry}: {cost:.2f} at {saving:.0f}×',
      zorder=3,
    )
  axes.axhline(1, color='gray', ls=':')
  axes.set(
    xscale='log',
    yscale='log',
    xlabel='times fewer link bytes per step than a float32 all-reduce',
    ylabel='cost (steps over those of dense training)',
  )
  for axis, ticks in (
    (axes.xaxis, (1, 2, 5)),
    (axes.yaxis, (1, 1.5, 2, 3, 5, 7)),
  ):
    axis.set_major_locator(ticker.LogLocator(subs=ticks))
    axis.set_major_formatter('{x:g}')
    axis.set_minor_formatter(ticker.NullFormatter())
  axes.spines[['top', 'right']].set_visible(False)
  canvas.legend(title='median', loc='outside right center', frameon=False)
  return canvas

"""Draws the cost of each method against its saving of bytes."""

from __future__ import annotations

import functools
import pathlib

import numpy as np
from matplotlib import ticker
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from experiments import records
from experiments.leaderboard.figure import color_of
from experiments.workloads import board, costs, suite


def draw(folder: pathlib.Path = records.FOLDER) -> Figure:
  """Returns a point per run with eight workers and no delay, and each method's median."""
  canvas = Figure(figsize=(8.5, 4), layout='constrained', dpi=130)
  axes = canvas.subplots()
  for entry, points in board.points(folder).items():
    # Error feedback in four bits would hide `quantized_all_reduce`.
    is_shown = not entry.endswith(('delay 1', 'four bits'))
    if board.ENTRIES[entry][1] == 8 and is_shown and points:
      _draw_entry(axes, entry, points)
  axes.plot([], 'D', color='gray', mec='black', label='median of all workloads')
  axes.plot([], 'o', color='gray', ms=4, label='an unseen workload')
  axes.plot([], 'o', color='gray', ms=4, mfc='none', label='a tuning workload')
  axes.axhline(1, color='gray', ls=':', label='dense training')
  axes.set(
    xscale='log',
    yscale='log',
    xlabel='times fewer link bytes per step than a float32 all-reduce',
    ylabel='cost (steps relative to dense training)',
  )
  for axis, ticks in (
    (axes.xaxis, (1, 2, 5)),
    (axes.yaxis, (1, 1.5, 2, 3, 5, 7)),
  ):
    axis.set_major_locator(ticker.LogLocator(subs=ticks))
    axis.set_major_formatter('{x:g}')
    axis.set_minor_formatter(ticker.NullFormatter())
  axes.spines[['top', 'right']].set_visible(False)
  axes.margins(x=0.08)
  axes.legend(loc='upper left', ncols=2, facecolor='whitesmoke')
  return canvas


def _draw_entry(
  axes: Axes, entry: str, points: dict[str, tuple[float, float]]
) -> None:
  """Draws an entry's runs and their median. A variant is labeled below its points."""
  method, _, variant = entry.partition(', ')
  color = color_of(method.replace('_', ' '))
  below = functools.partial(
    axes.annotate,
    xytext=(0, -6),
    textcoords='offset points',
    ha='center',
    va='top',
  )
  for name, point in points.items():
    face = color if name in suite.TEST else 'none'
    axes.plot(*point, 'o', color=color, markerfacecolor=face, markersize=4)
    if np.isclose(point[1], 1 / min(costs.LENGTHS)):
      below('diverged or off the scale', point)
  saving, cost = np.median(list(points.values()), 0)
  label = None if variant else method
  axes.plot(
    saving, cost, 'D', c=color, mec='black', ms=8, label=label, zorder=3
  )
  if variant or method == 'local_steps':
    lowest = min(y for _, y in points.values())
    below(variant or 'period 8\n(default)', (saving, lowest))

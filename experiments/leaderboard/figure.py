"""Draws the test loss against link bytes, and against seconds on each network."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np
from matplotlib import ticker
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from experiments.leaderboard import board as board_lib
from experiments.leaderboard import entry, networks

# Okabe and Ito's colors, one per family
_COLORS = (
  '#000000',
  '#0072B2',
  '#56B4E9',
  '#D55E00',
  '#009E73',
  '#E69F00',
  '#CC79A7',
)
_MARKERS = 'osD^vPX*'


def draw(board: board_lib.Board) -> Figure:
  """Returns the curves of all finished entries, with the final loss marked."""
  finished = board.finished()
  canvas = Figure(figsize=(11, 9), layout='constrained', dpi=100)
  by_bytes, *by_time = panels = canvas.subplots(2, 2, sharey=True).ravel()
  for name, style in _styles(board.entries).items():
    if (progress := finished.get(name)) is None:
      continue
    losses = progress.losses
    shares = np.arange(1, losses.shape[1] + 1) / losses.shape[1]
    total = np.mean([run['link_bytes'] for run in progress.runs])
    _curve(by_bytes, total * shares, losses, label=name, **style)
    for axes, network in zip(by_time, networks.NETWORKS, strict=True):
      seconds = board.seconds(name, progress, network).mean(0)
      _curve(axes, seconds, losses, **style)

  for axes in panels:
    axes.set_xscale('log')
    axes.xaxis.set_major_locator(ticker.LogLocator(subs=(1, 3)))
    axes.xaxis.set_major_formatter(ticker.FormatStrFormatter('%g'))
    axes.xaxis.set_minor_formatter(ticker.NullFormatter())
    axes.grid(color='#e5e5e5')
    axes.spines[['top', 'right']].set_visible(False)
    if board_lib.BASELINE in finished:
      for target in board_lib.target_losses(finished):
        axes.axhline(target, color='gray', ls=':')
  for axes in panels[::2]:
    axes.set_ylabel('test loss')
  by_bytes.set(xlabel='link bytes per worker', title='any network')
  by_bytes.xaxis.set_major_locator(ticker.LogLocator())
  by_bytes.xaxis.set_major_formatter(ticker.EngFormatter(unit='B'))
  for axes, (name, link) in zip(
    by_time, networks.NETWORKS.items(), strict=True
  ):
    speed = ticker.EngFormatter(unit='bit/s')(8 * link.bandwidth)
    title = f'{name}: {speed}, {1e3 * link.latency:g} ms'
    axes.set(xlabel='simulated seconds', title=title)
  canvas.legend(loc='outside right center', frameon=False)
  return canvas


def _styles(entries: Mapping[str, entry.Entry]) -> dict[str, dict[str, Any]]:
  """Returns a color per family, and a marker per entry of it."""
  styles = {}
  for family, color in zip(entry.FAMILIES, _COLORS, strict=True):
    names = [name for name, x in entries.items() if x.family == family]
    for i, name in enumerate(names):
      styles[name] = {'color': color, 'marker': _MARKERS[i % len(_MARKERS)]}
  return styles


def _curve(axes: Axes, x: np.ndarray, losses: np.ndarray, **style: Any) -> None:
  """Draws the mean of losses [seeds, points], and their final spread."""
  if not np.isfinite(losses).all():
    return
  axes.plot(x, losses.mean(0), color=style['color'], lw=1, alpha=0.45)
  final = losses[:, -1]
  axes.errorbar(x[-1], final.mean(), final.std(ddof=1), ls='', **style)

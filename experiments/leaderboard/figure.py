"""Draws the test loss against link bytes, and against seconds on each network."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np
from matplotlib import colormaps, ticker
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from experiments.leaderboard import board as board_lib
from experiments.leaderboard import networks, variants
from jax_dsgd import plots

_BEST = 5  # entries that a panel labels
_LEGEND: dict[str, Any] = {
  'loc': 'upper right',
  'edgecolor': 'white',
  'framealpha': 1,
}
# The entries on the front page, and their labels
_HEADLINE = {
  'muon': 'dense Muon',
  'adamw': 'dense AdamW',
  'muon_quantized_all_reduce': 'quantized_all_reduce(Muon)',
  'muon_error_feedback': 'error_feedback(Muon)',
  'muon_sign_momentum': 'sign_momentum(Muon)',
  'muon_gossip': 'gossip(Muon)',
  'muon_compression': 'compression(Muon)',
  'muon_local_steps': 'local_steps(Muon)',
  'muon_local_steps_36': 'local_steps(Muon, period=36)',
}
# The panel of bytes labels the best entries of ours beside their published rivals.
_RIVALS = ('dion', 'demo', 'muloco_signs', 'sparse_loco_muon')
_OURS = (
  'muon',
  'muon_error_feedback',
  'muon_local_steps',
  'muon_local_steps_36',
)
# By entry: x [points], and the test losses [seeds, points]
Curves = Mapping[str, tuple[np.ndarray, np.ndarray]]


def draw(board: board_lib.Board) -> Figure:
  """Returns the curves of all finished entries. Each panel labels its best, and grays the rest."""
  finished = {
    name: progress
    for name, progress in board.finished().items()
    if np.isfinite(progress.losses).all()
  }
  has_baseline = board_lib.BASELINE in finished
  targets = board_lib.target_losses(finished) if has_baseline else []
  canvas = Figure(figsize=(11, 8), layout='constrained', dpi=100)
  by_bytes, *by_time = panels = canvas.subplots(2, 2, sharey=True).ravel()

  best = [x for x in finished if x in _OURS + _RIVALS] or list(finished)[:_BEST]
  _draw_curves(by_bytes, board, _against_bytes(finished), {x: x for x in best})
  _set_bytes(by_bytes)
  by_bytes.set_title('any network')
  by_bytes.legend(title='by final loss', ncols=2, fontsize='small', **_LEGEND)

  for axes, (network, link) in zip(
    by_time, networks.NETWORKS.items(), strict=True
  ):
    curves = {
      name: (board.seconds(name, progress, network).mean(0), progress.losses)
      for name, progress in finished.items()
    }
    fastest = _fastest(curves, targets[-1] if targets else 0.0)
    _draw_curves(axes, board, curves, {name: name for name in fastest})
    speed = ticker.EngFormatter(unit='bit/s')(8 * link.bandwidth)
    title = f'{network}: {speed}, {1e3 * link.latency:g} ms'
    axes.set(xlabel='simulated seconds', title=title)
    axes.xaxis.set_major_locator(ticker.LogLocator(subs=(1, 3)))
    axes.xaxis.set_major_formatter('{x:,g}')
    axes.legend(title='first at the target', **_LEGEND)
    for target in targets[-1:]:
      axes.axhline(target, color='gray', ls=':')
  for axes in panels[::2]:
    axes.set_ylabel('test loss')
  return canvas


def headline(board: board_lib.Board) -> Figure:
  """Returns the figure of the front page: the methods with Muon, beside dense training."""
  finished = board.finished()
  curves = _against_bytes({name: finished[name] for name in _HEADLINE})
  dense_bytes = curves['muon'][0][-1]
  labels = {}
  for name, (nbytes, losses) in curves.items():
    fewer = dense_bytes / nbytes[-1]
    saving = f', {fewer:,.0f}× fewer bytes' if fewer > 1 else ''
    labels[name] = f'{_HEADLINE[name]}: {losses[:, -1].mean():.2f}{saving}'
  canvas = Figure(figsize=(10, 4), layout='constrained', dpi=110)
  axes = canvas.subplots()
  _draw_curves(axes, board, curves, labels)
  _set_bytes(axes)
  axes.set(ylabel='test loss (nats per byte)', ylim=(1.62, 2.32))
  axes.set_xlim(left=2e5)
  canvas.legend(title='final loss', loc='outside right center', frameon=False)
  return canvas


def color_of(family: str) -> str:
  """Returns the color of a method, or of one of `entry.FAMILIES`."""
  return plots.styles([family])[family]['color']


def _style(board: board_lib.Board, name: str) -> tuple[Any, str]:
  """Returns an entry's color and dashes. The catalog's entries have colors of their own."""
  family = board.entries[name].family
  if family != 'dense' and not variants.is_of_method(name):
    others = sorted(x for x in board.entries if not variants.is_of_method(x))
    return colormaps['tab20b'](7 * others.index(name) % 20), '-.'
  if name.endswith('quantized_all_reduce'):
    # Its family has the color of `error_feedback`.
    family = 'quantized_all_reduce'
  if name.endswith(('_36', '_bfloat16')):
    return color_of(family), ':'
  return color_of(family), '-' if name.startswith('muon') else '--'


def _against_bytes(finished: Mapping[str, board_lib.Progress]) -> Curves:
  curves = {}
  for name, progress in finished.items():
    points = progress.losses.shape[1]
    total = np.mean([run['link_bytes'] for run in progress.runs])
    curves[name] = total * np.arange(1, points + 1) / points, progress.losses
  return curves


def _fastest(curves: Curves, target: float) -> list[str]:
  """Returns the entries whose mean curves reach a loss first."""
  seconds = {
    name: board_lib.seconds_to(target, x, losses.mean(0))
    for name, (x, losses) in curves.items()
  }
  return sorted(seconds, key=lambda name: seconds[name])[:_BEST]


def _draw_curves(
  axes: Axes, board: board_lib.Board, curves: Curves, labels: Mapping[str, str]
) -> None:
  """Draws means, and for entries with a label also the spread of the final loss."""
  for name, (x, losses) in curves.items():
    if name not in labels:
      axes.plot(x, losses.mean(0), color='#cccccc', lw=1)
  for name, label in labels.items():
    x, losses = curves[name]
    color, dashes = _style(board, name)
    axes.plot(x, losses.mean(0), color=color, ls=dashes, label=label)
    final = losses[:, -1]
    axes.errorbar(x[-1], final.mean(), final.std(ddof=1), fmt='o', color=color)
  axes.set_xscale('log')
  axes.xaxis.set_minor_formatter(ticker.NullFormatter())
  axes.grid(color='#eeeeee')
  axes.spines[['top', 'right']].set_visible(False)


def _set_bytes(axes: Axes) -> None:
  axes.set_xlabel('link bytes per worker')
  axes.xaxis.set_major_formatter(ticker.EngFormatter(unit='B'))

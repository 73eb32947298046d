"""Keeps the lines of a figure readable: dashes where they coincide, and their names."""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from typing import TYPE_CHECKING

import numpy as np

if TYPE_CHECKING:
  from matplotlib.axes import Axes
  from matplotlib.lines import Line2D

_TEXT = 9  # the size of names, in points
_DASHES = ((4, 3), (1, 2), (6, 2, 1, 2))


def _vertices(axes: Axes, line: Line2D) -> np.ndarray:
  """Returns where the vertices of a line are on the page, [n, 2] in points."""
  axes.get_ylim()  # completes the limits, on which the next line depends
  return 72 / axes.figure.dpi * axes.transData.transform(line.get_xydata())


def _samples(vertices: np.ndarray) -> np.ndarray:
  """Returns evenly spaced places along a line, [400, 2]."""
  steps = np.linalg.norm(np.diff(vertices, axis=0), axis=1)
  length = np.concatenate([[0], np.cumsum(steps)])
  places = np.linspace(0, length[-1], 400)
  return np.stack([np.interp(places, length, x) for x in vertices.T], axis=1)


def dash_covering(axes: Axes, lines: Sequence[Line2D]) -> None:
  """Dashes each line that would hide half of an earlier one."""
  samples = [_samples(_vertices(axes, line)) for line in lines]
  dashes = itertools.cycle(_DASHES)
  for i, line in enumerate(lines):
    for below in samples[:i]:
      distance = np.linalg.norm(below[:, None] - samples[i], axis=-1).min(1)
      if np.mean(distance < line.get_linewidth()) > 0.5:
        line.set_dashes(next(dashes))
        break


def label(axes: Axes, lines: Sequence[Line2D]) -> None:
  """Writes each name beside the end of its line, or a legend if one would cover a line."""
  if not lines:
    return
  vertices = [_vertices(axes, line) for line in lines]
  ends = np.array([x[-1] for x in vertices])  # [lines, 2]
  widths = np.array([0.6 * _TEXT * len(str(x.get_label())) for x in lines])
  box, points = axes.get_window_extent(), 72 / axes.figure.dpi
  limits = points * box.y0 + _TEXT / 2, points * box.y1 - _TEXT / 2
  heights = _spread(ends, widths, 1.3 * _TEXT, limits)

  x, y = np.concatenate([_samples(x) for x in vertices]).T
  left = ends[:, :1] + _TEXT  # [lines, 1]
  covered = (left < x) & (x < left + widths[:, None])
  covered &= np.abs(y - heights[:, None]) < 0.6 * _TEXT
  if covered.any():
    legend = axes.legend(
      handles=lines,
      frameon=False,
      fontsize=_TEXT,
      loc='center left',
      bbox_to_anchor=(1, 0.5),
    )
    for text in legend.get_texts():
      text.set_parse_math(False)
    return
  for line, shift in zip(lines, heights - ends[:, 1], strict=True):
    _annotate(axes, line, shift)


def _annotate(axes: Axes, line: Line2D, shift: float) -> None:
  """Writes the name of a line to the right of its end, `shift` points higher."""
  from matplotlib import patheffects

  color = line.get_color()
  leader = {'arrowstyle': '-', 'color': color, 'linewidth': 0.6, 'shrinkA': 0}
  x, y = np.asarray(line.get_xydata())[-1]
  axes.annotate(
    str(line.get_label()),
    (x, y),
    xytext=(_TEXT, shift),
    textcoords='offset points',
    color=color,
    fontsize=_TEXT,
    va='center',
    annotation_clip=False,
    path_effects=[patheffects.withStroke(linewidth=2.5, foreground='white')],
    arrowprops={**leader, 'relpos': (0, 0.5)},
  )


def _spread(
  anchors: np.ndarray,
  widths: np.ndarray,
  distance: float,
  limits: tuple[float, float],
) -> np.ndarray:
  """Returns heights [n] near those of the anchors, at which no texts overlap."""
  heights = anchors[:, 1].copy()
  order = np.argsort(heights, kind='stable')
  for _ in range(200):
    heights = np.clip(heights, *limits)
    # Push neighbors that overlap apart, both by the same distance.
    for i, low in enumerate(order):
      for high in order[i + 1 :]:
        left, right = sorted((low, high), key=lambda n: anchors[n, 0])
        beside = anchors[left, 0] + widths[left] < anchors[right, 0]
        missing = distance - (heights[high] - heights[low])
        if missing > 0 and not beside:
          heights[low] -= missing / 2
          heights[high] += missing / 2
  return heights

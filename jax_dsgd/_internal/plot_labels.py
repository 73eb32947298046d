"""Keeps the lines of a figure readable: dashes where they coincide, and their names."""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from typing import TYPE_CHECKING

import numpy as np

if TYPE_CHECKING:
  from matplotlib.axes import Axes
  from matplotlib.lines import Line2D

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
  """Names the lines in a legend."""
  if not lines:
    return
  # Only a layout engine makes room for a legend beside the axes.
  beside = {'loc': 'center left', 'bbox_to_anchor': (1, 0.5)}
  place = beside if axes.figure.get_layout_engine() else {}
  legend = axes.legend(handles=lines, frameon=False, fontsize=9, **place)
  for text in legend.get_texts():
    text.set_parse_math(False)  # In users' names, `$` is no mathematics.

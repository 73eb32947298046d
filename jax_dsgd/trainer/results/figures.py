"""Saves figures, with a mark in their metadata by which a command knows its own."""

from __future__ import annotations

import os
from typing import Any

import jax
import matplotlib
from absl import logging
from matplotlib.figure import Figure
from matplotlib.text import Text
from PIL import ExifTags, Image

from jax_dsgd._internal import paths
from jax_dsgd.trainer import ownership

_MARK = 'a figure of jax-dsgd'


def save(figure: Figure, path: paths.PathLike) -> None:
  """Writes a figure from the first process, in the format of its suffix, or as PNG.

  An existing file that is not known as such a figure is kept under another name.
  """
  if jax.process_index() != 0:
    return
  # Titles and legends hold users' names, in which `$` is no mathematics.
  legends = [text for legend in figure.legends for text in legend.get_texts()]
  for text in (*figure.texts, *legends):
    text.set_parse_math(False)
  path = _with_suffix(path)
  kind = path.rpartition('.')[2].lower()
  # Publishers refuse the default Type 3 fonts.
  fonts = matplotlib.rc_context({'pdf.fonttype': 42, 'ps.fonttype': 42})
  with fonts, paths.replacing(path) as file:
    figure.savefig(file, format=kind, **_marking(kind))
    if _is_foreign(path):
      logging.warning(
        '%s is not marked as %s, so it is kept as %s',
        path,
        _MARK,
        paths.keep_copy(path),
      )


def for_paper(figure: Figure, path: paths.PathLike) -> Figure:
  """For a PDF, stacks a row of panels and their legend in a column of 3.25 inches."""
  if not str(path).lower().endswith('.pdf'):
    return figure
  first, count = figure.axes[0], len(figure.axes)
  grid = figure.add_gridspec(count, 1)
  for i, axes in enumerate(figure.axes):
    axes.set(subplotspec=grid[i], ylabel=first.get_ylabel())
    axes.tick_params(which='both', labelleft=True, labelsize=7)
  legend = figure.legends.pop()
  labels = [x.get_text() for x in legend.get_texts()]
  handles: Any = legend.legend_handles
  figure.legend(
    handles, labels, loc='outside lower left', frameon=False, fontsize=7
  )
  figure.texts[0].set_text(figure.get_suptitle().replace('; ', '\n'))
  figure.set_size_inches(3.25, 0.4 + 1.7 * count + 0.15 * len(labels))
  for text in figure.findobj(Text):
    text.set_fontsize(7)
  return figure


def _is_foreign(path: str) -> bool:
  file = paths.of(path)
  return (
    file.is_file()
    and _MARK.encode() not in file.read_bytes()
    and file.name not in ownership.owned(file.parent)
  )


def _with_suffix(path: paths.PathLike) -> str:
  stem, suffix = os.path.splitext(path)
  return stem + (suffix or '.png')


def _marking(kind: str) -> dict[str, Any]:
  """Returns the arguments of `savefig` that put the mark into a file of this format."""
  if kind == 'png':
    return {'metadata': {'Software': _MARK}}
  if kind in ('eps', 'pdf', 'ps', 'svg'):
    return {'metadata': {'Creator': _MARK}}
  if kind in ('jpeg', 'jpg', 'tif', 'tiff', 'webp'):
    exif = Image.Exif()
    exif[ExifTags.Base.Software] = _MARK
    return {'pil_kwargs': {'exif': exif}}
  return {}

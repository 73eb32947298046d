"""Saves figures."""

from __future__ import annotations

import os

import jax
from matplotlib.figure import Figure

from jax_dsgd import paths


def save(figure: Figure, path: paths.PathLike) -> None:
  """Writes a figure from the first process, in the format of its suffix, or as PNG."""
  if jax.process_index() != 0:
    return
  # Titles and legends hold users' names, in which `$` is no mathematics.
  legends = [text for legend in figure.legends for text in legend.get_texts()]
  for text in (*figure.texts, *legends):
    text.set_parse_math(False)
  stem, suffix = os.path.splitext(path)
  suffix = suffix or '.png'
  with paths.replacing(stem + suffix) as file:
    figure.savefig(file, format=suffix[1:])

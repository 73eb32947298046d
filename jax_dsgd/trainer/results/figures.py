"""Saves figures, with a mark in their metadata by which a command knows its own."""

from __future__ import annotations

import os
from typing import Any

import jax
from matplotlib.figure import Figure
from PIL import ExifTags, Image

from jax_dsgd._internal import paths
from jax_dsgd.trainer import ownership
from jax_dsgd.trainer.config import errors

_MARK = 'a figure of jax-dsgd'


def require_free(path: paths.PathLike, remedy: str) -> None:
  """Raises `errors.ConfigError` if `save` would replace a file that it did not write."""
  with errors.config_errors():
    file = paths.of(_with_suffix(path))
    is_free = not file.exists() or (
      file.is_file()
      and (
        _MARK.encode() in file.read_bytes()
        or file.name in ownership.owned(file.parent)
      )
    )
  if not is_free:
    raise errors.ConfigError(
      f'{file} is not marked as {_MARK}, so it is not replaced: {remedy}'
    )


def save(figure: Figure, path: paths.PathLike) -> None:
  """Writes a figure from the first process, in the format of its suffix, or as PNG."""
  if jax.process_index() != 0:
    return
  # Titles and legends hold users' names, in which `$` is no mathematics.
  legends = [text for legend in figure.legends for text in legend.get_texts()]
  for text in (*figure.texts, *legends):
    text.set_parse_math(False)
  path = _with_suffix(path)
  kind = path.rpartition('.')[2].lower()
  with paths.replacing(path) as file:
    figure.savefig(file, format=kind, **_marking(kind))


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

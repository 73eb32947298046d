"""The IDX format, in which the MNIST data sets come."""

from __future__ import annotations

import gzip
import math
import pathlib
import zlib

import numpy as np


def read(path: pathlib.Path, *, ndim: int) -> np.ndarray:
  """Reads a gzipped IDX file of uint8.

  The format is: the bytes 0, 0, 8 (for uint8) and ndim, big-endian uint32
  sizes, then the data.

  Args:
    path: the file.
    ndim: the number of dimensions that its array must have.

  Raises:
    ValueError: if the file is damaged, or holds something else; the message
      names it.
  """
  try:
    raw = gzip.decompress(path.read_bytes())
  except (EOFError, gzip.BadGzipFile, zlib.error) as error:
    raise ValueError(
      f'{path}: truncated or damaged gzip file ({error})'
    ) from error
  header = 4 + 4 * ndim
  if raw[:4] != bytes((0, 0, 8, ndim)) or len(raw) < header:
    raise ValueError(f'{path}: not an IDX file of uint8 with {ndim} dimensions')
  shape = tuple(
    int(size) for size in np.frombuffer(raw, '>u4', count=ndim, offset=4)
  )
  if len(raw) - header != math.prod(shape):
    raise ValueError(
      f'{path}: {len(raw) - header} bytes of data, but its header says {shape}'
    )
  return np.frombuffer(raw, np.uint8, offset=header).reshape(shape)

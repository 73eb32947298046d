"""The IDX format, in which the MNIST data sets come."""

from __future__ import annotations

import io
import math
import pathlib

import numpy as np

from jax_dsgd._internal import paths
from jax_dsgd.trainer.data import compression


def find(folder: pathlib.Path, name: str) -> pathlib.Path:
  """Returns a published file such as `t10k-images-idx3-ubyte.gz`, also if it was unpacked.

  Raises:
    FileNotFoundError: if the folder does not have it.
  """
  unpacked = name.removesuffix('.gz')
  # The archives hold their files as `t10k-images.idx3-ubyte`.
  dotted = unpacked.replace('-idx', '.idx')
  for spelling in (name, unpacked, dotted, f'{dotted}.gz'):
    file = folder / spelling
    if file.exists() and not file.is_dir():
      return file
  raise FileNotFoundError(f'{folder} must have the file {name} or {unpacked}')


def read(path: pathlib.Path, *, ndim: int) -> np.ndarray:
  """Reads an IDX file of uint8, gzipped or not, whatever its name says.

  The format is: the bytes 0, 0, 8 (for uint8) and ndim, big-endian uint32
  sizes, then the data.

  Args:
    path: the file.
    ndim: the number of dimensions that its array must have.

  Raises:
    ValueError: if the file is damaged, or holds something else; the message
      names it.
  """
  raw = paths.with_data(path).read_bytes()
  try:
    # A web server may have compressed the gzip file again.
    for _ in range(2):
      if raw.startswith(b'\x1f\x8b'):
        raw = compression.whole(io.BytesIO(raw), 'the file', 2)
    if path.suffix == '.gz' and any(raw[:2]):
      raise ValueError(f'truncated, damaged or unreadable (got {raw[:16]!r})')
  except ValueError as error:
    raise ValueError(f'{path}: {error}') from None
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

"""The sparse text format of LIBSVM and SVMlight: `label index:value ...`."""

from __future__ import annotations

import io
from collections.abc import Sequence
from typing import IO, Any

import numpy as np

from jax_dsgd._internal import checks
from jax_dsgd.trainer import extras
from jax_dsgd.trainer.data import compression, delimited


def read(stream: IO[bytes]) -> tuple[Any, np.ndarray]:
  """Returns a sparse matrix whose columns are the indices of a file, and the labels.

  Raises:
    ValueError: a damaged archive, no example, or a malformed line.
  """
  extras.require_module('sklearn', 'experiments')
  import sklearn.datasets

  lines, _ = delimited.decode(compression.whole(stream, 'the file', 6))
  ordered = [_in_order(line) for line in lines]
  text = io.BytesIO('\n'.join([*ordered, '']).encode())
  try:
    matrix, labels = sklearn.datasets.load_svmlight_file(text, zero_based=True)  # pyright: ignore[reportArgumentType]
  except (ValueError, OverflowError) as error:
    number = text.getvalue().count(b'\n', 0, text.tell())
    raise ValueError(
      f'line {number} must be `label index:value ...`, '
      f'got {checks.brief(ordered[number - 1])} ({error!s:.100})'
    ) from None
  is_wrong = ~np.isfinite(labels + np.ravel(matrix.sum(1)))
  if is_wrong.any():
    number = np.flatnonzero([*map(bool, ordered)])[is_wrong.argmax()] + 1
    raise ValueError(f'line {number} must have finite numbers')
  if not matrix.nnz:
    raise ValueError('the file must have lines `label index:value ...`')
  return matrix, labels


def dense(matrices: Sequence[Any]) -> tuple[list[np.ndarray], range]:
  """Returns the features of each file, and the indices that they stand for."""
  first = min(1, *(int(x.indices.min()) for x in matrices))
  end = max(x.shape[1] for x in matrices)
  count = sum(x.shape[0] for x in matrices)
  checks.fits_in_memory(f'{end - first:,} dense features', 16 * count * end)
  for matrix in matrices:
    matrix.resize(matrix.shape[0], end)
  return [x[:, first:].toarray() for x in matrices], range(first, end)


def _in_order(line: str) -> str:
  """Sorts the entries of a line by index, as scikit-learn requires, without query ids."""
  words = line.partition('#')[0].split()
  entries = [x for x in words[1:] if not x.startswith('qid:')]
  entries.sort(key=lambda x: x.partition(':')[0].zfill(20))
  return ' '.join(words[:1] + entries)

"""The sparse text format of LIBSVM and SVMlight: `label index:value ...`."""

from __future__ import annotations

import io
import math
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from jax_dsgd._internal import checks
from jax_dsgd.trainer.data import compression, delimited


class Examples(NamedTuple):
  """The labels of a file, and its entries as coordinates."""

  labels: np.ndarray
  rows: list[int]
  indices: list[int]
  values: list[float]


def parse(content: bytes) -> Examples:
  """Returns the examples of a file, without comments and query ids.

  Raises:
    ValueError: a damaged archive, no example, or a malformed line.

  >>> parse(b'+1 3:0.5 # a comment').indices
  [3]
  """
  labels, rows, indices, values = [], [], [], []
  content = compression.whole(io.BytesIO(content), 'the file', 6)
  lines, _ = delimited.decode(content)
  for number, line in enumerate(lines, 1):
    words = line.partition('#')[0].split()
    if not words:
      continue
    try:
      label, entries = _number(words[0]), _entries(words[1:])
    except ValueError as error:
      raise ValueError(
        f'line {number} must be `label index:value ...`, {error}'
      ) from None
    rows += [len(labels)] * len(entries)
    indices += entries.keys()
    values += entries.values()
    labels.append(label)
  if not indices:
    raise ValueError('the file must have lines `label index:value ...`')
  return Examples(np.array(labels), rows, indices, values)


def dense(files: Sequence[Examples]) -> list[np.ndarray]:
  """Returns the features of each file, [examples, features of all files]."""
  first = min(1, *(min(x.indices) for x in files))
  width = max(max(x.indices) for x in files) + 1 - first
  count = sum(len(x.labels) for x in files)
  checks.fits_in_memory(f'{width:,} dense features', 16 * count * width)
  matrices = []
  for examples in files:
    matrix = np.zeros((len(examples.labels), width))
    matrix[examples.rows, np.array(examples.indices) - first] = examples.values
    matrices.append(matrix)
  return matrices


def _entries(words: Sequence[str]) -> dict[int, float]:
  entries = {}
  for word in words:
    index, colon, value = word.partition(':')
    if index == 'qid':
      continue
    if not (colon and index.isdecimal()):
      raise ValueError(f'got {checks.brief(word)}')
    if int(index) in entries:
      raise ValueError(f'got the index {index} twice')
    entries[int(index)] = _number(value)
  return entries


def _number(text: str) -> float:
  try:
    value = float(text)
  except ValueError:
    value = math.nan
  if not math.isfinite(value):
    raise ValueError(f'got {checks.brief(text)} for a finite number')
  return value

"""Parses the cells of a CSV or Parquet file into columns of numbers or text."""

from __future__ import annotations

import base64
import functools
import io
import json
import re
import unicodedata
from typing import Any, NamedTuple
from urllib.parse import unquote

import numpy as np

from jax_dsgd._internal import checks
from jax_dsgd.trainer import extras
from jax_dsgd.trainer.data import compression, delimited

_GROUPED = r"[-+]?[1-9]\d{0,2}(?:[%s '’]\d{3})+(?:[%s]\d*)?"
# By decimal mark: numbers with thousands separators
_THOUSANDS = {
  '.': re.compile(_GROUPED % (',', '.')),
  ',': re.compile(_GROUPED % ('.', ',')),
}
_ITEM = re.compile(r'[^][,\s]+')
_PLAIN_COMMA = re.compile(r'-?[0-9]+(?:,[0-9]+)?(?:[eE][-+]?[0-9]+)?')
# Amounts, measurements, dates and times, which would lose their order as categories
_QUANTITY = re.compile(
  r"[-+(]?(?:[$€£¥₹']|[A-Z]{3}\s)\s?-?\d[\d.,\s]*\)?"
  r'|[-+]?\d[\d.,\s]*(?:[%$€£¥₹]|\s[A-Z]{3})'
  r'|[-+(]?\d+[.,]\d+\s?[^\d\s]{1,4}'
  r'|\d{1,4}[-/.]\d\d?[-/.]\d{2,4}(?:[T ].*)?|\d+:\d\d(?::\d\d)?'
)


class Column(NamedTuple):
  """The cells of a column are `values[codes]`, so that each text is parsed once."""

  key: str | int  # its name, or its number if it has none
  values: np.ndarray
  codes: np.ndarray | slice
  lines: np.ndarray

  @property
  def is_text(self) -> bool:
    """Whether the values are strings."""
    return self.values.dtype == object

  @property
  def remedy(self) -> str:
    """The advice for a cell that is no number."""
    return (
      f'correct it, or set categorical=[{self.key!r}] or drop=[{self.key!r}]'
    )

  def first_row(self, marked: Any) -> int:
    """Returns the first row whose value is marked."""
    return int(np.argmax(np.asarray(marked)[self.codes]))

  def refuse(self, wrong: Any, problem: str) -> None:
    """Raises at the first cell whose value is marked as wrong."""
    if np.count_nonzero(wrong):
      row = self.first_row(wrong)
      cell = str(self.values[self.codes][row])[:40]
      raise ValueError(
        f'line {self.lines[row]}, column {self.key!r}: {cell!r} {problem}'
      )


def parquet_layout(content: Any, target: str | int = -1) -> delimited.Layout:
  """Reads the bytes of a Parquet file, or joins `readers.parquet_parts`."""
  extras.require_module('pandas', 'experiments')
  extras.require_module('pyarrow', 'lm')
  import pandas as pd

  parts = content if isinstance(content, dict) else {'': content}
  has_folders = len({x.rpartition('/')[0] for x in parts}) > 1
  frames, index, categories, size = [], [], set(), 0
  for name, part in parts.items():
    try:
      frame, order, declared = _part(part.read_bytes() if name else part, size)
    except (OSError, KeyError, TypeError, NotImplementedError, ValueError) as e:
      text = e if isinstance(e, ValueError) else f'damaged Parquet ({e!r:.200})'
      raise ValueError(f'{name}: {text}'.removeprefix(': ')) from None
    categories |= declared
    size += frame.size
    index = [str(x) for x in frame.index.names if x]
    frame = frame.reset_index(drop=not index, allow_duplicates=True)
    frame = frame.set_axis(list(map(str, frame.columns)), axis=1)

    # Hive partitioning moves columns into the names of folders.
    keys = re.findall('([^/=]+)=(?:__HIVE_DEFAULT_PARTITION__|([^/]*))/', name)
    moved = {unquote(k): unquote(x) for k, x in keys if unquote(k) not in frame}
    frame = frame.assign(**moved)
    if moved and set(frame) <= set(order):
      frame = frame[index + [x for x in order if x in frame and x not in index]]
    elif (moved or has_folders and not keys) and not isinstance(target, str):
      raise ValueError('partitions lose the column order: set target to a name')
    if len(frame):
      frames.append(frame)
      if odd := sorted(set(frame) ^ set(frames[0])):
        raise ValueError(f'{name} differs in the columns {checks.brief(odd)}')
  lines = list(range(1, sum(map(len, frames)) + 1))
  if len(lines) < 2:
    raise ValueError(f'a table must have several rows, got {len(lines)}')
  frame = pd.concat(frames, ignore_index=True)
  for i, (_, series) in enumerate(frame.items()):
    if series.dtype.kind not in 'iuf' or series.hasnans:
      frame.isetitem(i, series.astype(object).where(series.notna(), ''))
  notes = [f'{len(parts):,} parts'] if len(parts) > 1 else []
  return delimited.Layout(frame, '', [*frame], lines, notes, categories, index)


def _part(data: bytes, size: int) -> tuple[Any, list[str], set[str]]:
  """Returns a data frame, pandas' order of columns, and those of unordered categories.

  `size` counts the cells of earlier parts, which must fit in memory too.
  """
  from pyarrow import ipc, parquet, py_buffer, types

  file = parquet.ParquetFile(io.BytesIO(data), page_checksum_verification=True)
  rows, metadata = file.metadata.num_rows, file.metadata.metadata or {}
  checks.fits_in_memory('the table', 16 * (size + rows * len(file.schema)))
  # Texts and lists may be of any size, so measure them first.
  sized = [x.name for x in file.schema_arrow if not types.is_primitive(x.type)]
  for _ in compression.parquet_batches(file, sized, len(data)):
    pass
  frame = file.read().to_pandas(integer_object_nulls=True)
  if len(frame) != rows:  # pyarrow skips pages of unknown types.
    raise ValueError(f'damaged Parquet: read {len(frame)} of {rows} rows')

  # pyarrow restores only categories of text, but writers record all of them.
  columns = json.loads(metadata.get(b'pandas', '{}')).get('columns', [])
  kinds = {str(x['name']): x.get('metadata') or {} for x in columns}
  names = {name for name, x in kinds.items() if x.get('ordered') is False}
  info = json.loads(metadata.get(b'huggingface', '{}')).get('info', {})
  names |= {k for k, x in (info.get('features') or {}).items() if 'names' in x}
  if encoded := metadata.get(b'ARROW:schema'):
    schema = ipc.read_schema(py_buffer(base64.b64decode(encoded)))
    names |= {x.name for x in schema if not getattr(x.type, 'ordered', True)}
  return frame, list(kinds), names


@np.errstate(over='ignore')
def vectors(cells: np.ndarray) -> np.ndarray | None:
  """Stacks lists of equally many numbers, or their texts. An empty cell becomes NaN."""
  rows = [_ITEM.findall(x) or None if type(x) is str else x for x in cells]
  try:
    null = [np.nan] * max(1, *(len(x) for x in rows if x is not None))
    return np.array([null, *(null if x is None else x for x in rows)], 'f4')[1:]
  except (ValueError, TypeError):
    return None


def columns_of(layout: delimited.Layout, *, as_text: set[int]) -> list[Column]:
  """Parses the cells. A column stays text unless all of it is plain numbers."""
  extras.require_module('pandas', 'experiments')
  import pandas as pd

  # The same bits as `float`, which is the default from pandas 3.1 on.
  is_old = pd.__version__.startswith(('2.', '3.0.'))
  exact: dict[str, Any] = {'float_precision': 'round_trip'} if is_old else {}
  frame = layout.body
  if isinstance(frame, bytes):
    frame = pd.read_csv(
      io.BytesIO(frame),
      sep=layout.delimiter,
      header=None,
      # A dict of dtypes, even an empty one, costs several times as much per column.
      converters=dict.fromkeys(as_text, str),
      skipinitialspace=True,
      na_filter=False,
      low_memory=False,  # one type per column
      **exact,
    )
  lines = np.array(layout.lines)
  columns = []
  for i, (_, series) in enumerate(frame.items()):
    codes, values = slice(None), np.asarray(series.array)
    if not layout.delimiter and values.dtype == object:
      kinds = {x.dtype.kind for x in values if isinstance(x, np.ndarray)}
      is_vector = kinds & set('biuf') and i not in as_text
      matrix = vectors(values) if is_vector else None
      values = (
        np.array([*map(str, values)], object) if matrix is None else matrix
      )
    is_plain = values.dtype.kind in 'iuf' or _has_plain_commas(values)
    if i in as_text or not is_plain:
      codes, values = _factorize(values.tolist())
    columns.append(Column(layout.names[i] or i, values, codes, lines))
  return columns


def _has_plain_commas(cells: np.ndarray) -> bool:
  """Tells whether all cells are like `-1,5`, `2` or `1,5e-3`, which need no cleaning."""
  if not isinstance(cells[0], str) or not _PLAIN_COMMA.fullmatch(cells[0]):
    return False
  return ',' in ''.join(cells) and all(map(_PLAIN_COMMA.fullmatch, cells))


def _factorize(cells: list[Any]) -> tuple[np.ndarray, np.ndarray]:
  """Returns the number of each cell's value, and the values in sorted order.

  Texts that differ only in spaces or in the form of accents are one value.
  """
  by_value: dict[str, int] = {}
  by_cell = {}
  for cell in sorted(set(cells), key=lambda cell: str(cell).strip()):
    value = unicodedata.normalize('NFC', ' '.join(str(cell).split()))
    by_cell[cell] = by_value.setdefault(value, len(by_value))
  codes = np.fromiter(map(by_cell.__getitem__, cells), int, len(cells))
  return codes, np.array(list(by_value), object)


@functools.lru_cache(1024)  # Columns often share their categories.
def _number(cell: str, decimal: str) -> int | float | None:
  """Parses a number with the given decimal mark; None if it is none.

  >>> _number('1.234,5', ','), _number('1,234', '.'), _number('1,5', '.')
  (1234.5, 1234, None)
  """
  cell = cell.replace('\N{MINUS SIGN}', '-')
  if _THOUSANDS[decimal].fullmatch(cell):
    cell = re.sub(rf'[^-\d{decimal}]', '', cell)
  elif decimal == ',' and '.' in cell:
    return None
  try:
    is_integer = len(cell) < 19 and re.fullmatch(r'[-+]?[\d_]+', cell)
    return int(cell) if is_integer else float(cell.replace(decimal, '.'))
  except ValueError:
    return None


def decimal_mark(columns: list[Column]) -> str:
  """Returns the decimal mark of a file, from the first number that allows only one."""
  texts = [column for column in columns if column.is_text]
  for column in texts:
    for cell in column.values:
      if ',' in cell:
        marks = [mark for mark in '.,' if _number(cell, mark) is not None]
        if len(marks) == 1:
          return marks[0]
  for column in texts:
    column.refuse(
      [',' in x and _number(x, ',') is not None for x in column.values],
      "has a decimal comma or a thousands separator: set decimal=',' or decimal='.'",
    )
  return '.'


def parse(
  column: Column, decimal: str
) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
  """Returns each value as a number or 0, whether it is missing, and whether it is a word."""
  numbers = column.values
  missing = words = np.zeros(len(numbers), bool)
  if decimal == ',' and _has_plain_commas(numbers):
    numbers = np.array(' '.join(numbers).replace(',', '.').split(), float)
  elif column.is_text:
    missing = np.array([x.lower() in delimited.MISSING for x in column.values])
    cells = np.where(missing, '0', column.values)
    parsed = [_number(cell, decimal) for cell in cells]
    words = np.array([x is None for x in parsed])
    numbers = np.array([0 if x is None else x for x in parsed])
  if words.any():
    other = ',' if decimal == '.' else '.'
    texts = np.where(words, column.values, '')
    column.refuse(
      [
        bool(_QUANTITY.fullmatch(x)) or _number(x, other) is not None
        for x in texts
      ],
      f'is not a plain number with decimal={decimal!r}: {column.remedy}',
    )
  else:
    with np.errstate(over='ignore'):
      finite = np.isfinite(numbers.astype(np.float32))
    column.refuse(~finite, 'must be finite in float32')
  return numbers, missing, words

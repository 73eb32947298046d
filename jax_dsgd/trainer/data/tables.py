"""Turns the columns of a CSV file into features and targets."""

from __future__ import annotations

import dataclasses
import io
import re
import unicodedata
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np

from jax_dsgd import checks
from jax_dsgd.trainer import extras
from jax_dsgd.trainer.data import delimited

MAX_CATEGORIES = 1000
_GROUPED = r"[-+]?[1-9]\d{0,2}(?:[%s '’]\d{3})+(?:[%s]\d*)?"
# By decimal mark: numbers with thousands separators
_THOUSANDS = {
  '.': re.compile(_GROUPED % (',', '.')),
  ',': re.compile(_GROUPED % ('.', ',')),
}
# Amounts, measurements, dates and times, which would lose their order as categories
_QUANTITY = re.compile(
  r"[-+(]?(?:[$€£¥₹']|[A-Z]{3}\s)\s?-?\d[\d.,\s]*\)?"
  r'|[-+]?\d[\d.,\s]*(?:[%$€£¥₹]|\s[A-Z]{3})'
  r'|[-+(]?\d+[.,]\d+\s?[^\d\s]{1,4}'
  r'|\d{1,4}[-/.]\d\d?[-/.]\d{2,4}(?:[T ].*)?|\d+:\d\d(?::\d\d)?'
)

Columns = Sequence[str | int] | str | int


@dataclasses.dataclass(frozen=True)
class Options:
  """How to read a table; see `readers.arrays`."""

  features: Columns | None = None
  drop: Columns = ()
  categorical: Columns = ()
  missing: str = 'raise'
  header: bool | None = None
  delimiter: str | None = None
  decimal: str | None = None
  skip_lines: int = 0

  def __post_init__(self):
    checks.choice('missing', self.missing, ('raise', 'drop'))
    checks.choice('decimal', self.decimal, ('.', ',', None))
    checks.choice('delimiter', self.delimiter, (*',;\t|: ', None))
    checks.integer('skip_lines', self.skip_lines, at_least=0)
    if self.header is not None:
      checks.instance('header', self.header, bool, 'True, False or None')


class _Column(NamedTuple):
  """The cells of a column are `values[codes]`, so that each text is parsed once."""

  key: str | int  # its name, or its number if it has none
  values: np.ndarray
  codes: np.ndarray | slice
  lines: np.ndarray

  def refuse(self, wrong: Any, problem: str) -> None:
    """Raises at the first cell whose value is marked as wrong."""
    if np.any(wrong):
      row = np.argmax(np.asarray(wrong)[self.codes])
      cell = str(self.values[self.codes][row])[:40]
      raise ValueError(
        f'line {self.lines[row]}, column {self.key!r}: {cell!r} {problem}'
      )


def read(
  content: bytes,
  options: Options,
  *,
  target: str | int,
  regression: bool | None,
) -> tuple[np.ndarray, np.ndarray, list[str]]:
  r"""Returns features [N, F], targets [N], and notes on how they were read.

  >>> read(b'a;b;y\n1,5;u;0\n2;v;1', Options(), target='y', regression=None)[0].tolist()
  [[1.5, 1.0, 0.0], [2.0, 0.0, 1.0]]
  """
  layout = delimited.layout(
    content, options.delimiter, options.header, options.skip_lines
  )
  categorical = _find('categorical', options.categorical, layout.names)
  columns = _columns(layout, as_text=categorical)
  features, label, skipped = _select(columns, layout.names, target, options)
  notes = [f'target column {columns[label].key!r}', *layout.notes, *skipped]

  if regression and label in categorical:
    raise ValueError('categorical must not name the target if regression=True')

  # The meaning of `1.234` depends on the other cells of the file.
  numeric = [i for i in (*features, label) if i not in categorical]
  decimal = options.decimal or _decimal([columns[i] for i in numeric])
  if decimal == ',':
    notes.append('decimal commas')
    floats = [i for i in numeric if columns[i].values.dtype.kind == 'f']
    if floats:
      columns = _columns(layout, as_text=categorical + floats)

  # Each column becomes numbers or stays text. Then incomplete examples go.
  complete = np.ones(len(layout.lines), bool)
  for i in (*features, label):
    column = columns[i]
    if i in categorical:
      values = column.values
      missing = (values == '') & (i == label)
    elif i == label:
      values, missing = _target(column, decimal, regression)
    else:
      values, missing = _feature(column, decimal)
    if options.missing == 'raise' or missing.all():
      _refuse_missing(column, missing, is_text=values.dtype == object)
    complete &= ~missing[column.codes]
    columns[i] = column._replace(values=values)
  if not complete.all():
    notes.append(
      f'dropped {np.sum(~complete):,} of {complete.size:,} rows with missing values'
    )

  encoded = [columns[i].key for i in features if _is_text(columns[i])]
  if encoded:
    notes.append(f'one-hot {checks.brief(encoded)}')
  targets = columns[label].values[columns[label].codes][complete]
  if targets.dtype == object:
    notes[0] += f' with {checks.brief(sorted(set(targets)))}'
    # Sorting integers is faster, and keeps the order of the texts.
    targets = np.asarray(columns[label].codes)[complete]
  is_guess = regression is None and label not in categorical
  if is_guess and targets.dtype.kind != 'f':
    _require_classes(columns[label], len(np.unique(targets)))
  return _matrix([columns[i] for i in features], complete), targets, notes


def _columns(layout: delimited.Layout, *, as_text: list[int]) -> list[_Column]:
  """Parses the cells. A column stays text unless all of it is plain numbers."""
  extras.require_module('pandas', 'experiments')
  import pandas as pd

  # The same bits as `float`, which is the default from pandas 3.1 on.
  is_old = pd.__version__.startswith(('2.', '3.0.'))
  exact: dict[str, Any] = {'float_precision': 'round_trip'} if is_old else {}
  frame = pd.read_csv(
    io.BytesIO(layout.body),
    sep=layout.delimiter,
    header=None,
    dtype=dict.fromkeys(as_text, str),
    skipinitialspace=True,
    na_filter=False,
    low_memory=False,  # one type per column
    **exact,
  )
  lines = np.array(layout.lines)
  columns = []
  for i, name in enumerate(layout.names):
    cells: Any = frame.pop(i)
    if cells.dtype.kind in 'iuf':
      codes, values = slice(None), cells.to_numpy()
    else:
      codes, values = cells.astype(str).str.strip().factorize(sort=True)
      # Texts that differ only in spaces or in the form of accents are one value.
      plain = [
        unicodedata.normalize('NFC', ' '.join(x.split()))
        for x in values.tolist()
      ]
      merged, values = pd.factorize(np.array(plain, object))
      codes = merged[codes]
    columns.append(_Column(name or i, np.asarray(values), codes, lines))
  return columns


def _find(option: str, wanted: Any, names: list[str]) -> list[int]:
  """Returns the numbers of the columns that an option names."""
  names = [name or str(i) for i, name in enumerate(names)]
  found = []
  for key in wanted if isinstance(wanted, list | tuple | range) else [wanted]:
    if isinstance(key, str) and names.count(key) > 1:
      raise ValueError(
        f'{option}: several columns are named {key!r}: give its number, from 0'
      )
    index = names.index(key) if key in names else key
    if type(index) is not int or not -len(names) <= index < len(names):
      raise ValueError(
        f'{option} must be one of {checks.brief(names)}, got {key!r}'
      )
    found.append(index % len(names))
  return found


def _select(
  columns: list[_Column], names: list[str], target: str | int, options: Options
) -> tuple[list[int], int, list[str]]:
  """Returns the columns of the features, that of the target, and notes."""
  empty = [
    i
    for i, column in enumerate(columns)
    if not names[i] and _is_text(column) and not any(column.values)
  ]
  while len(names) - 1 in empty:  # a delimiter at the end of each line
    names = names[:-1]
  (label,) = _find('target', [target], names)
  dropped = _find('drop', options.drop, names)

  notes = []
  if options.features is None:
    features = [i for i in range(len(names)) if i != label and i not in empty]
    for i in features[:2]:
      is_unnamed = re.fullmatch(r'(Unnamed: 0(\.\d)?)', names[i]) or (
        i == 0 and not names[i] and any(names)
      )
      if is_unnamed and columns[i].values.dtype.kind != 'f':
        features.remove(i)
        notes.append(f'dropped the index in column {i}')
  else:
    features = _find('features', options.features, names)
  if label in features + dropped:
    raise ValueError(
      f'features and drop must not name the target, column {columns[label].key!r}: '
      'remove it there, or set target'
    )
  features = [i for i in features if i not in dropped]
  if not features:
    raise ValueError(
      'a table must have a feature beside the target, got none: check delimiter and drop'
    )
  return features, label, notes


def _is_text(column: _Column) -> bool:
  return column.values.dtype == object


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


def _decimal(columns: list[_Column]) -> str:
  """Returns the decimal mark of a file, from the first number that allows only one."""
  texts = [column for column in columns if _is_text(column)]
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


def _parse(
  column: _Column, decimal: str
) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
  """Returns each value as a number or 0, whether it is missing, and whether it is a word."""
  numbers = column.values
  missing = words = np.zeros(len(numbers), bool)
  if _is_text(column):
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
      f'is not a plain number with decimal={decimal!r}: {_remedy(column)}',
    )
  else:
    with np.errstate(over='ignore'):
      finite = np.isfinite(numbers.astype(np.float32))
    column.refuse(~finite, 'must be finite in float32')
  return numbers, missing, words


def _feature(column: _Column, decimal: str) -> tuple[np.ndarray, np.ndarray]:
  """Returns the values of a feature, and which of them are missing."""
  numbers, missing, words = _parse(column, decimal)
  if not words.any():
    return numbers, missing
  if not (words | missing).all():
    column.refuse(words, f'is text among numbers: {_remedy(column)}')
  count = len(column.values)
  if _are_rare(count, len(column.lines)):
    column.refuse(
      words, f'is one of {count:,} texts that hardly repeat: {_remedy(column)}'
    )
  # A missing category is a category of its own.
  return column.values, np.zeros_like(missing)


def _target(
  column: _Column, decimal: str, regression: bool | None
) -> tuple[np.ndarray, np.ndarray]:
  """Returns the values of the target, and which of them are missing."""
  values, missing, words = _parse(column, decimal)
  if words.any():
    if regression:
      column.refuse(words, 'must be a number, since regression=True')
    # Classes may mix integers and words, as in 1, 2, 3+.
    if values.dtype.kind == 'f':
      column.refuse(words, f'is text among numbers: {_remedy(column)}')
    values = column.values
  return values, missing


def _require_classes(column: _Column, count: int) -> None:
  """Refuses a number of classes that suggests values, or the wrong column."""
  if count == 1 or _are_rare(count, len(column.lines)):
    kind = 'the only class' if count == 1 else f'one of {count:,} classes'
    column.refuse(
      np.ones(len(column.values), bool),
      f'would be {kind} in {len(column.lines):,} examples: '
      'set target, regression=True or regression=False',
    )


def _are_rare(categories: int, examples: int) -> bool:
  """Tells whether values are more like identifiers or measurements than categories."""
  return categories > min(max(20, examples / 3), max(8, 0.8 * examples))


def _remedy(column: _Column) -> str:
  return (
    f'correct it, or set categorical=[{column.key!r}] or drop=[{column.key!r}]'
  )


def _refuse_missing(
  column: _Column, missing: np.ndarray, *, is_text: bool
) -> None:
  problem = "is a missing value: set missing='drop' to skip such rows"
  if missing.all():
    problem = f'is missing, like the whole column: set drop=[{column.key!r}]'
  elif is_text and all(column.values[missing]):
    problem += f', or categorical=[{column.key!r}] if it is a category'
  column.refuse(missing, problem)


def _matrix(columns: list[_Column], rows: np.ndarray) -> np.ndarray:
  """Returns the marked rows as float32 [N, F], with text one-hot in sorted order."""
  widths = [len(x.values) if _is_text(x) else 1 for x in columns]
  for column, width in zip(columns, widths, strict=True):
    if width > MAX_CATEGORIES:
      raise ValueError(
        f'column {column.key!r} must have at most {MAX_CATEGORIES:,} categories, '
        f'got {width:,}: set drop=[{column.key!r}]'
      )
  count = int(rows.sum())
  # Splitting and standardizing make copies, some in float64.
  checks.fits_in_memory(
    f'{count:,} examples of {sum(widths):,} features', 16 * count * sum(widths)
  )
  matrix = np.zeros((count, sum(widths)), np.float32)
  start = 0
  for column, width in zip(columns, widths, strict=True):
    if _is_text(column):
      matrix[np.arange(count), start + np.asarray(column.codes)[rows]] = 1
    else:
      matrix[:, start] = column.values[column.codes][rows].astype(np.float64)
    start += width
  return matrix

"""The layout of a CSV file: its encoding, delimiter, header, and the line of each example."""

from __future__ import annotations

import codecs
import collections
import csv
import io
import itertools
import re
from collections.abc import Iterator
from typing import NamedTuple

# On a tie the first one wins: `1,5;2,5` has decimal commas.
_DELIMITERS = '\t;,| '
_SAMPLE_ROWS = 1000
# In lower case
MISSING = frozenset(
  ('', '?', 'na', 'n/a', '#n/a', '<na>', 'nan', 'null', r'\n')
)


class Layout(NamedTuple):
  """A file without its title, header and empty rows."""

  body: bytes  # UTF-8; every row has one cell per name
  delimiter: str
  names: list[str]  # '' where the file has none
  lines: list[int]  # where each row begins in the file, from 1
  notes: list[str]  # what was assumed or skipped


class _Row(NamedTuple):
  line: int
  cells: list[str]
  text: str


def layout(
  content: bytes, delimiter: str | None, header: bool | None, skip_lines: int
) -> Layout:
  r"""Finds the table in a file.

  pandas pads short rows and loses line numbers, so `csv` checks the rows first.

  >>> found = layout(b'a;b\n\n1,5;2\n', delimiter=None, header=None, skip_lines=0)
  >>> found.delimiter, found.names, found.lines
  (';', ['a', 'b'], [3])
  """
  lines, notes = _decode(content)
  lines[:skip_lines] = ['\n'] * min(skip_lines, len(lines))
  delimiter = delimiter or max(_DELIMITERS, key=lambda x: _agreement(lines, x))
  rows = _rows(lines, delimiter)
  sample = list(itertools.islice(rows, _SAMPLE_ROWS))
  width = _usual_width(sample)
  while sample and _is_title(sample[0], width):
    notes.append(f'skipped line {sample.pop(0).line}')
  if len(sample) < 2:
    raise ValueError(f'a table must have several lines, got {len(sample)}')

  if header is None:
    header = _has_header(sample, width)
  names = [''] * width
  if header:
    names = _names(sample.pop(0), sample, width)

  body = io.BytesIO()
  numbers = []
  for row in itertools.chain(sample, rows):
    if len(row.cells) == len(names):
      body.write(row.text.encode())
      numbers.append(row.line)
    elif not row.text.startswith('# '):
      raise ValueError(
        f'line {row.line} must have {len(names)} columns separated by {delimiter!r}, '
        f'got {len(row.cells)}: correct it, or set delimiter or skip_lines'
      )
  return Layout(body.getvalue(), delimiter, names, numbers, notes)


def _decode(content: bytes) -> tuple[list[str], list[str]]:
  """Returns the lines of a file, and a note if its encoding is a guess."""
  is_wide = content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
  for encoding in ['utf-16'] if is_wide else ['utf-8-sig', 'cp1252']:
    try:
      lines = io.TextIOWrapper(io.BytesIO(content), encoding).readlines()
    except UnicodeError:
      continue
    if not any('\0' in line for line in lines):
      return lines, ['read as Windows-1252'] if encoding == 'cp1252' else []
  raise ValueError('a table must be text: save it as CSV in UTF-8')


def _rows(lines: list[str], delimiter: str) -> Iterator[_Row]:
  """Yields the rows that are not empty. A quoted cell may span lines."""
  if delimiter == ' ':
    lines = [line.strip() + '\n' for line in lines]
  # Only an open quote joins the added line to a row.
  reader = csv.reader(
    [*lines, '\n'], delimiter=delimiter, skipinitialspace=True
  )
  start = 0
  try:
    for cells in reader:
      if cells and reader.line_num > len(lines):
        raise csv.Error('the file ends')
      if any(map(str.strip, cells)):
        yield _Row(start + 1, cells, ''.join(lines[start : reader.line_num]))
      start = reader.line_num
  except csv.Error as error:
    raise ValueError(
      f'line {start + 1} has an open quote or too long a cell ({error})'
    ) from None


def _usual_width(rows: list[_Row]) -> int:
  counts = collections.Counter(len(row.cells) for row in rows)
  return max(counts, key=lambda width: (counts[width], width), default=0)


def _agreement(lines: list[str], delimiter: str) -> int:
  """Counts the first rows that a delimiter cuts into the same number of columns."""
  content = (x for x in lines if x.strip() and not x.startswith('# '))
  rows = []
  try:
    for row in _rows(list(itertools.islice(content, 100)), delimiter):
      rows.append(row)
  except ValueError:
    pass  # The sample may end inside a quoted cell.
  width = _usual_width(rows)
  return sum(len(row.cells) == width > 1 for row in rows)


def _is_title(row: _Row, width: int) -> bool:
  """Tells whether a row before the table is a comment, or a single cell of text."""
  first, *others = row.cells
  if first == '#' and len(others) == width:  # the header of `np.savetxt`
    return False
  if first.startswith('#') and len(row.cells) != width:
    return True
  is_alone = not ''.join(others).strip() and _number(first) is None
  return is_alone and (width > 2 or len(row.cells) < width or first == 'sep=')


def _names(header: _Row, rows: list[_Row], width: int) -> list[str]:
  """Returns the names of the columns."""
  names = [cell.strip() for cell in header.cells]
  if len(names) == width + 1 and names[0] == '#':
    return names[1:]
  if not any(names[width:]):
    names = names[:width]
  if len(names) == width - 1:
    if not any(row.cells[-1].strip() for row in rows):
      return [*names, '']
    # R's `write.table` quotes row names, and has no header for them.
    if all(row.text.startswith('"') for row in rows):
      return ['', *names]
  if len(names) != width:
    raise ValueError(
      f'line {header.line} must name {width} columns, got {len(names)}: '
      f'correct it, or set skip_lines={header.line}'
    )
  return names


def _has_header(rows: list[_Row], width: int) -> bool:
  """Tells whether the first row holds names, by comparing each cell with those below it."""
  if len(rows[0].cells) != width:
    return any(_number(cell) is None for cell in rows[0].cells)
  table = [row.cells for row in rows if len(row.cells) == width]
  numbers = []  # pairs of a first cell and the cells below it
  words = []
  for column in zip(*table, strict=True):
    first, *below = map(str.strip, column)
    below = [cell for cell in below if cell.lower() not in MISSING]
    if _number(first) is not None:
      numbers.append((first, below))
    elif first.lower() not in MISSING:
      words.append((first, below))

  recurs = any(first in below for first, below in words)
  above_numbers = any(
    below and all(_number(cell) is not None for cell in below if cell != first)
    for first, below in words
  )
  if not numbers:
    verdict = True if above_numbers or not recurs else None
  elif recurs:
    verdict = False
  elif above_numbers:
    verdict = all(first.isdigit() for first, _ in numbers) or None
  else:
    has_label = any(2 * len(set(below)) <= len(below) for _, below in words)
    verdict = _are_names(numbers, has_label=has_label)
  if verdict is None:
    raise ValueError(
      f'line {rows[0].line} may hold names or an example, '
      f'{rows[0].text.strip()[:60]!r}: set header=True or header=False'
    )
  return verdict


def _are_names(
  numbers: list[tuple[str, list[str]]], *, has_label: bool
) -> bool | None:
  """Tells whether the numbers of a first row are names; None if that is unclear.

  `has_label` says that the row also has a word that is no category of its column.
  """
  # A data frame made of an array has the names 0, 1, 2, ...
  if all(first == str(i) for i, (first, _) in enumerate(numbers)):
    above_floats = any(
      not any(re.fullmatch(r'-?\d+', cell) for cell in below)
      for _, below in numbers
    )
    if has_label:
      return above_floats or None
    if len(numbers) > (1 if above_floats else 3):
      return None

  # Years or wavelengths lie outside the values below them.
  for first, below in numbers:
    name, *values = (x for x in map(_number, [first, *below]) if x is not None)
    if values and min(values) <= name <= max(values):
      return False
  return None if has_label else False


def _number(cell: str) -> float | None:
  try:
    return float(cell.replace(',', '.'))
  except ValueError:
    return None

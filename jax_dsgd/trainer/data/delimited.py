"""Reads the rows of a CSV file, for tables and for text, and finds the layout of a table."""

from __future__ import annotations

import codecs
import collections
import csv
import io
import itertools
import re
from collections.abc import Collection, Iterator
from typing import Any, NamedTuple

# On a tie the first one wins: `1,5;2,5` has decimal commas.
_DELIMITERS = '\t;,| '
_SAMPLE_ROWS = 1000
_WORD = re.compile(r'\w')
# Numbers that are aligned with spaces, where tabs would make them one cell
_ALIGNED = re.compile(r'(^|\t) *[-+.\d?]+  +[-+.\d?][-+.\deE? ]*(\t|$)')
# In lower case
MISSING = frozenset(
  ('', '?', 'na', 'n/a', '#n/a', '<na>', 'nan', 'null', r'\n')
)


class Layout(NamedTuple):
  """A file without its title, header and empty rows."""

  body: Any  # UTF-8 with one cell per name in every row, or a data frame
  delimiter: str
  names: list[str]  # '' where the file has none
  lines: list[int]  # where each row begins in the file, from 1
  notes: list[str]  # what was assumed or skipped
  categories: Collection[str] = ()  # the columns that Parquet declares as such
  index: Collection[str] = ()  # and those that it declares as the index


class _Row(NamedTuple):
  line: int
  cells: list[str]
  text: str


def layout(
  content: bytes,
  delimiter: str | None,
  header: bool | None,
  skip_lines: int,
  version: int = 2,
) -> Layout:
  r"""Finds the table in a file.

  pandas pads short rows and loses line numbers, so `csv` checks the rows first.

  >>> found = layout(b'a;b\n\n1,5;2\n', delimiter=None, header=None, skip_lines=0)
  >>> found.delimiter, found.names, found.lines
  (';', ['a', 'b'], [3])
  """
  lines, notes = decode(content)
  lines[:skip_lines] = ['\n'] * min(skip_lines, len(lines))
  is_aligned = not delimiter and any(map(_ALIGNED.search, lines[:100]))
  delimiter = delimiter or max(_DELIMITERS, key=lambda x: _agreement(lines, x))
  if version > 1 and (delimiter == ' ' or delimiter == '\t' and is_aligned):
    spaced = [line.replace('\t', ' ') for line in lines]
    if _agreement(spaced, ' ') >= _agreement(lines, delimiter):
      lines, delimiter = spaced, ' '
  if delimiter == ' ':
    lines = _stripped(lines)
  quoting, doubts = stray_quotes(
    lines, delimiter, version, skipinitialspace=True
  )
  notes += doubts
  if quoting != 'quoted':
    lines = [_quoted(line, delimiter) for line in lines]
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

  # Most files have one row per line, which is checked much faster.
  first = sample[0].line
  regular = _regular_lines(lines[first - 1 :], delimiter, len(names))
  if regular:
    numbers = list(range(first, first + len(regular)))
    return Layout(''.join(regular).encode(), delimiter, names, numbers, notes)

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


def stray_quotes(
  lines: list[str], delimiter: str, version: int = 2, **dialect: Any
) -> tuple[str, list[str]]:
  """Returns the quoting of a table, and notes the first quote that may be text.

  Such a quote joins or breaks lines that each have the usual number of columns. The quoting
  is 'quoted', 'unquoted', or 'speech' for an unquoted table with whole cells in quotes.
  """
  if not any('"' in line for line in lines):
    return 'quoted', []
  counts = collections.Counter(x.count(delimiter) for x in lines if x.strip())
  in_header = next(filter(None, counts), 1)
  usual = max(in_header, max(counts, key=counts.__getitem__))
  is_unquoted = delimiter in '\t|'
  least = 2 if is_unquoted else 3  # Two lines of prose may agree in commas.
  reader = csv.reader(lines, delimiter=delimiter, **dialect)
  first = 0
  whole = []  # the lines that are a row each
  while (start := reader.line_num) < len(lines):
    try:
      next(reader)
      is_broken = False
    except csv.Error:
      is_broken = True
    if is_broken or reader.line_num > start + 1:
      span = [x for x in lines[start : reader.line_num] if x.strip()]
      are_rows = all(x.count(delimiter) == usual for x in span)
      if are_rows and (is_broken or len(span) >= least):
        first = first or start + 1
      is_code = all(x[0].isspace() for x in span[1:]) and not is_broken
      is_unquoted &= are_rows and not is_code
    elif lines[start].count(delimiter) == usual:
      whole.append(lines[start])

  # Only a writer that quotes protects a delimiter, doubles a quote, or quotes all cells.
  quoted = [x for x in lines if '"' in x]
  is_unquoted &= all(
    x.count(delimiter) == usual and '""' not in x for x in quoted
  )
  pairs = [x for x in quoted if re.search('"[\t|]"', x)]
  # Quoted neighbors are speech if they need no quotes, and more rows have none.
  are_few = version > 1 and len(pairs) < sum('"' not in x for x in whole)
  if first and is_unquoted and (not pairs or are_few and {*pairs} <= {*whole}):
    note = f'quotes are read as text, since one in line {first} would join or break rows'
    return 'speech' if pairs else 'unquoted', [note]
  doubt = f'a quote in line {first} joins lines that look like rows: check it'
  return 'quoted', [doubt] if first else []


def _quoted(line: str, delimiter: str) -> str:
  """Returns a line without quoting as one with it."""
  cells = line.rstrip('\n').replace('"', '""').split(delimiter)
  return delimiter.join(f'"{x}"' if '"' in x else x for x in cells) + '\n'


def _regular_lines(lines: list[str], delimiter: str, width: int) -> list[str]:
  """Returns the lines up to the last row, if each is a whole row of this width; else []."""
  end = len(lines)
  while not lines[end - 1].strip():
    end -= 1
  lines = lines[:end]
  if not all(map(_WORD.search, lines)):  # Perhaps an empty row
    return []
  try:
    widths = list(map(len, _reader(lines, delimiter)))
  except csv.Error:
    return []
  return lines if widths == [width] * end + [0] else []


def decode(content: bytes) -> tuple[list[str], list[str]]:
  """Returns the lines of a file, and a note if its encoding is a guess."""
  # Valid UTF-8 must win, which statistical detectors do not guarantee for short files.
  is_wide = content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
  for encoding in ['utf-16'] if is_wide else ['utf-8-sig', 'cp1252']:
    try:
      lines = io.TextIOWrapper(io.BytesIO(content), encoding).readlines()
    except UnicodeError:
      continue
    if '\0' not in ''.join(lines):
      return lines, ['read as Windows-1252'] if encoding == 'cp1252' else []
  raise ValueError('a table must be text: save it as CSV in UTF-8')


def _stripped(lines: list[str]) -> list[str]:
  return [line.strip() + '\n' for line in lines]


def _reader(lines: list[str], delimiter: str, **dialect: Any) -> Any:
  """Returns a `csv.reader` of the lines and an empty one, which only an open quote joins."""
  dialect.setdefault('skipinitialspace', True)
  return csv.reader([*lines, '\n'], delimiter=delimiter, **dialect)


def read_rows(
  lines: list[str], delimiter: str, **dialect: Any
) -> Iterator[tuple[list[str], int, int]]:
  """Yields the cells of each row that is not empty, and the bounds of its lines."""
  reader = _reader(lines, delimiter, **dialect)
  start = 0
  try:
    for cells in reader:
      if cells and reader.line_num > len(lines):
        raise csv.Error('the file ends')
      if any(map(str.strip, cells)):
        yield cells, start, reader.line_num
      start = reader.line_num
  except csv.Error as error:
    raise ValueError(
      f'line {start + 1} has an open quote, a quote that is not doubled, '
      f'or too long a cell ({error})'
    ) from None


def _rows(lines: list[str], delimiter: str) -> Iterator[_Row]:
  for cells, start, stop in read_rows(lines, delimiter):
    yield _Row(start + 1, cells, ''.join(lines[start:stop]))


def _usual_width(rows: list[_Row]) -> int:
  counts = collections.Counter(len(row.cells) for row in rows)
  return max(counts, key=lambda width: (counts[width], width), default=0)


def _agreement(lines: list[str], delimiter: str) -> int:
  """Counts the first rows that a delimiter cuts into the same number of columns."""
  content = (x for x in lines if x.strip() and not x.startswith('# '))
  if delimiter != '|':  # One bar begins a comment in UCI's files.
    content = (x for x in content if x.rfind('|') != 0)
  sample = list(itertools.islice(content, 100))
  if not any(delimiter in line for line in sample):
    return 0
  rows = []
  try:
    for row in _rows(
      _stripped(sample) if delimiter == ' ' else sample, delimiter
    ):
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
  if first.startswith(('#', '|')) and len(row.cells) != width:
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
    # R's `write.table` has no header for row names, which it quotes or counts from 1.
    counts = {x.cells[0] for x in rows} == {*map(str, range(1, len(rows) + 1))}
    if counts or all(row.text.startswith('"') for row in rows):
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
  firsts = [cell.strip() for cell in table[0]]
  numbers = [i for i, cell in enumerate(firsts) if _number(cell) is not None]
  words = [
    i
    for i, cell in enumerate(firsts)
    if _number(cell) is None and cell.lower() not in MISSING
  ]

  def below(i):
    """Yields the cells under a first one, lazily: most columns need only one."""
    cells = (row[i].strip() for row in itertools.islice(table, 1, None))
    return (cell for cell in cells if cell.lower() not in MISSING)

  above_numbers = any(
    all(_number(x) is not None for x in below(i) if x != firsts[i])
    and any(below(i))
    for i in words
  )
  if above_numbers and not numbers:
    return True
  recurs = any(firsts[i] in below(i) for i in words)
  if not numbers:
    verdict = None if recurs else True
  elif recurs:
    verdict = False
  elif above_numbers:
    verdict = all(firsts[i].isdigit() for i in numbers) or None
  else:
    labels = (list(below(i)) for i in words)
    has_label = any(2 * len(set(cells)) <= len(cells) for cells in labels)
    pairs = [(firsts[i], list(below(i))) for i in numbers]
    verdict = _are_names(pairs, has_label=has_label)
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

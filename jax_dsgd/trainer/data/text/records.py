"""Reads the records of JSON, CSV and Parquet files."""

from __future__ import annotations

import contextlib
import csv
import itertools
import json
import os
import re
import sys
from collections.abc import Iterable, Iterator, Sequence
from typing import IO, Any, NamedTuple

from jax_dsgd._internal import checks
from jax_dsgd.trainer.data import compression, delimited, readers, versions
from jax_dsgd.trainer.data.text import columns as columns_lib
from jax_dsgd.trainer.data.text import contents, messages

Column = columns_lib.Column
Records = Iterator[tuple[dict[str, Any], str]]  # Each with its place

CHATS = columns_lib.CHATS
_TITLE_LINES = 10  # The most lines above a header
_DELIMITERS = ',;\t|'
_COPIES = 6  # of a table or a JSON value in memory
# The bytes of the Python objects for which a character of JSON stands
_OVERHEAD = {'{': 100, '[': 80, ',': 45, ':': 50}
_BLOCK = 2**18  # Characters of a JSON array that are read at a time
_SPACE = re.compile(r'[ \t\n]*')
_ONE_VALUE = 'the file must be one JSON array, or one object per line'


class Header(NamedTuple):
  """The header of a table, with the number of lines up to it."""

  lines: int
  names: list[str]
  dialect: dict[str, Any]


def header(text: str, column: Column) -> Header | None:
  """Finds the line that names a wanted column, or one of chats, in the beginning of a table."""
  csv.field_size_limit(max(csv.field_size_limit(), 2**31 - 1))
  wanted = [column] if isinstance(column, str) else column
  spelled = {
    x.lower(): x for x in (*columns_lib.KNOWN, *(wanted if column else ()))
  }
  lines = text.split('\n')
  found = []
  for number, line in enumerate(lines[:_TITLE_LINES], 1):
    for delimiter in _DELIMITERS:
      # Unless the header has such spaces too, they belong to the text.
      dialect = {
        'delimiter': delimiter,
        'skipinitialspace': f'{delimiter} ' in line,
      }
      cells = _cells(line, dialect)
      names = [x if x in wanted else spelled.get(x.lower(), x) for x in cells]
      usual = {
        x for choice in columns_lib.by_name(*names) for x in choice.names
      }
      hits = len(
        set(names) & (set(wanted) if column else usual | set(columns_lib.USUAL))
      )
      if versions.current() > 3 and not column and _are_names(names):
        hits += 2 * (
          len(names) > 1 and any(map(columns_lib.REJECTED.fullmatch, names))
        )
      if not (hits or column) and _is_above_chat(lines[number - 1 :], dialect):
        hits = 0.5
      if hits > 1 or hits and not _is_row(cells, lines[: number - 1]):
        found.append((hits, Header(number, names, dialect)))
  return max(found, key=lambda x: x[0])[1] if found else None


def _cells(line: str, dialect: dict[str, Any]) -> list[str]:
  return [x.strip() for x in next(csv.reader([line], **dialect), [])]


def _are_names(cells: Sequence[str]) -> bool:
  """Whether cells could be a header. pandas leaves the first one empty, for its index."""
  names = cells[1:] if cells[1:] and not cells[0] else cells
  return bool(names) and all(re.fullmatch(r'[^\W\d][\w .-]*', x) for x in names)


def _is_above_chat(lines: Sequence[str], dialect: dict[str, Any]) -> bool:
  """Whether the first line has names, and the next row a chat under one of them."""
  names = _cells(lines[0], dialect)
  row = next(csv.reader(lines[1:], **dialect), [])
  is_table = _are_names(names) and len(row) <= len(names)
  is_quoted = any('"' in x for x in lines[1:2]) and lines[1][:1] not in '[{'
  return is_table and is_quoted and any(map(messages.looks_like_chat, row))


def _is_row(cells: Sequence[str], above: Sequence[str]) -> bool:
  """Whether a line is data, since those above it hold another header and are no title."""
  if not above or not above[-1].strip(f'{_DELIMITERS} '):
    return False
  for line, delimiter in itertools.product(above, _DELIMITERS):
    names = _cells(line, {'delimiter': delimiter})
    is_wide = len(names) >= max(len(cells), 2) and f'{delimiter} ' not in line
    is_column = len(names) == len(cells) == 1 and len(above) > 2
    if (is_wide or is_column and line is above[0]) and _are_names(names):
      return True
  return False


def table_lines(stream: IO[bytes]) -> list[str]:
  """Returns the lines of a CSV file."""
  lines, notes = delimited.decode(
    compression.whole(stream, 'the table', _COPIES)
  )
  for note in notes:
    readers.print_once(f'a table is not UTF-8, and is {note}')
  return lines


def of_table(stream: IO[bytes], column: Column, **quoting: Any) -> Records:
  """Yields the rows of a CSV file."""
  lines = table_lines(stream)
  found = header(''.join(lines[: _TITLE_LINES + 1]), column)
  if found is None:
    raise ValueError(
      f'a header must name the column {column!r}, got {checks.brief("".join(lines[:1]))}'
    )
  start, names, dialect = found
  if column or set(names) & set(columns_lib.USUAL):
    wanted = columns_lib.choose(dict.fromkeys(names), column, 'the header')
    for name in wanted.names:
      if names.count(name) > 1:
        raise ValueError(f'several columns are named {name!r}')
  lines[:start] = ['\n'] * start
  rows = delimited.read_rows(lines, strict=True, **dialect, **quoting)
  for cells, above, _ in rows:
    where = f'line {above + 1}'
    if len(cells) < len(names) or any(cells[len(names) :]):
      raise ValueError(
        f'{where} has {len(cells)} cells for {len(names)} columns: '
        f'quote each cell that has {dialect["delimiter"]!r}'
      )
    yield dict(zip(names, cells, strict=False)), where


def of_json(stream: IO[bytes], column: Column) -> Records:
  """Yields the objects of JSON Lines, or the records of one array or object."""
  for value, where in _values(stream):
    if isinstance(value, list) and messages.is_chat(value):
      value = {CHATS[0]: value}
    if not isinstance(value, dict):
      raise ValueError(
        f'{where} must be one JSON object, got {checks.brief(value)}'
      )
    yield value, where


def _values(stream: IO[bytes]) -> Iterator[tuple[Any, str]]:
  head = contents.head(stream).lstrip()
  if head.startswith('['):
    items = _items(stream)
    first = list(itertools.islice(items, 1))
    if messages.is_chat(first):
      first = [[*first, *items]]
    for i, item in enumerate(itertools.chain(first, items), 1):
      yield item, f'record {i}'
    return
  if re.match(r'\{\s*\n', head):
    compression.require_fit(stream, 'the JSON document', _COPIES)
    with contents.decoded(stream) as text:
      yield from _of_document(_parsed(text.read(), 1, _ONE_VALUE), 'record 1')
    return
  with contents.decoded(stream) as text:
    values = (
      (_parsed(x, i, f'line {i} must be one JSON object'), f'line {i}')
      for i, x in enumerate(contents.lines(text), 1)
      if not x.isspace()
    )
    first = list(itertools.islice(values, 2))
    yield from _of_document(*first[0]) if len(first) == 1 else first
    yield from values


def _items(stream: IO[bytes]) -> Iterator[Any]:
  """Yields the items of a JSON array, of which it holds one block at a time."""
  decode = json.JSONDecoder().raw_decode
  rest, line, column = '', 1, 0  # What is not yet parsed, and where it begins

  def after_spaces(position):
    return _SPACE.match(rest, position).end()  # pyright: ignore[reportOptionalMemberAccess]

  with contents.decoded(stream) as text:
    while block := text.read(max(_BLOCK, len(rest))):
      rest += block
      what = f'the long or damaged record in line {line}'
      compression.require_line(what, len(rest))
      contents.require_text(rest, line)
      # An item is complete if a comma follows, which then stands for the `[`.
      start = after_spaces(0)
      with contextlib.suppress(ValueError, RecursionError):
        while True:
          item, end = decode(rest, after_spaces(start + 1))
          if not rest.startswith(',', end := after_spaces(end)):
            break
          start = end
          yield item
      done, rest = rest[:start], re.sub('^,', '[', rest[start:])
      line += done.count('\n')
      column = len(done.rpartition('\n')[2]) + column * ('\n' not in done)
  yield from _parsed(rest, line, _ONE_VALUE, (line - 1, column))


def _of_document(value: Any, where: str) -> Iterator[tuple[Any, str]]:
  """Yields the records of a file's only value, in any of the layouts of pandas."""
  records = _laid_out(value) if isinstance(value, dict) and value else value
  if not isinstance(records, list | Iterator):
    yield value, where
    return
  rest = iter(records)
  first = list(itertools.islice(rest, 1))
  if messages.is_chat(first):
    yield value, where
    return
  for i, record in enumerate(itertools.chain(first, rest), 1):
    yield record, f'record {i}'


def _laid_out(table: dict[str, Any]) -> Iterable[Any] | None:
  """Returns the records in an object; None if it is one itself."""
  values = list(table.values())
  if any(isinstance(table.get(x), str) for x in columns_lib.KNOWN):
    return None
  if all(isinstance(table.get(x), list) for x in ('columns', 'data')):
    return (dict(zip(table['columns'], x, strict=True)) for x in table['data'])
  if all(isinstance(x, dict) for x in values):
    if all(map(str.isdecimal, table)):  # By row
      return values
    if all(x.keys() == values[0].keys() for x in values):  # By column
      return ({name: x[i] for name, x in table.items()} for i in values[0])
  # In a column of chats, each item is a list of messages itself.
  chats = [table[x] for x in CHATS if isinstance(table.get(x), list)]
  is_one_chat = any(x and not isinstance(x[0], list) for x in chats)
  if is_one_chat or any(map(messages.is_chat, values)):
    return None
  lists = {k: x for k, x in table.items() if isinstance(x, list) and x}
  nested = [k for k, x in lists.items() if isinstance(x[0], dict)]
  if len(nested) > 1:
    raise ValueError(
      f'the file must hold one list of records, got {checks.brief(nested)}: save each in a file'
    )
  if nested:
    return table[nested[0]]
  if len(lists) == len(table) and len(set(map(len, values))) == 1:
    return (dict(zip(table, x, strict=True)) for x in zip(*values, strict=True))
  return None


def of_parquet(stream: IO[bytes], column: Column) -> Records:
  """Yields the rows of a Parquet file. After the first, they have only the columns that matter."""
  from pyarrow import parquet

  # Without a buffer size, a whole row group is read at once.
  table = parquet.ParquetFile(
    stream, buffer_size=2**20, pre_buffer=False, page_checksum_verification=True
  )
  nbytes = stream.seek(0, os.SEEK_END)
  next(compression.parquet_batches(table, [], nbytes), None)  # Checks sizes.
  present = table.schema_arrow.names
  sample = next(table.iter_batches(1, use_threads=False), None)
  first = sample.to_pylist()[:1] if sample else []
  choice = columns_lib.choose(
    [*first, dict.fromkeys(present)][0], column, 'the table'
  )
  wanted = (*choice.names, *columns_lib.KNOWN)
  names = [
    x for x in present if x in wanted or columns_lib.VERDICT.fullmatch(x)
  ]
  batches = compression.parquet_batches(table, names, nbytes)
  rows = (row for batch in batches for row in batch.to_pylist())
  number = 0
  for number, row in enumerate(rows, 1):
    yield first.pop() if first else row, f'row {number}'
  if number != table.metadata.num_rows:  # pyarrow skips pages of unknown types.
    raise ValueError(
      f'damaged: read {number} of {table.metadata.num_rows} rows'
    )


def _parsed(
  text: str, line: int, rule: str, offset: tuple[int, int] = (0, 0)
) -> Any:
  """Returns the JSON value of a text at this line. Errors add lines and columns of `offset`."""
  contents.require_text(text, line)
  if len(text) > _BLOCK:
    overhead = sum(n * text.count(x) for x, n in _OVERHEAD.items())
    # The text, its parsed strings and any stripped copy take 1 to 4 bytes per character each.
    strings = (2 + text[-1].isspace()) * sys.getsizeof(text)
    try:
      checks.fits_in_memory(
        f'the JSON value in line {line}', strings + overhead
      )
    except ValueError as error:  # The estimate may be too high.
      readers.print_once(
        f'{error}, by an estimate: save JSON Lines with one record per line'
      )
  try:
    return json.loads(text.rstrip())
  except json.JSONDecodeError as error:
    line = error.lineno + offset[0]
    column = error.colno + offset[1] * (error.lineno == 1)
    place = f'line {line}, ' * (line > 1)
    raise ValueError(f'{rule}: {error.msg}: {place}column {column}') from None
  except RecursionError:
    raise ValueError(f'{rule}: nested too deeply') from None

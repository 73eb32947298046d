"""Reads the records of JSON, CSV and Parquet files, and selects their columns."""

from __future__ import annotations

import csv
import itertools
import json
import os
import re
from collections.abc import Iterator, Sequence
from typing import IO, Any, NamedTuple

from jax_dsgd._internal import checks
from jax_dsgd.trainer.data import delimited, readers
from jax_dsgd.trainer.data.text import contents

Column = str | Sequence[str]
Records = Iterator[tuple[dict[str, Any], str]]  # Each with its place

TOOLS = 'tools'
CHATS = ('messages', 'conversations')
_PAIR = ('prompt', 'completion')
# `text` is first: beside `messages`, it is what a template has rendered.
_SINGLE = ('text', *CHATS)
_TITLE_LINES = 10  # The most lines above a header


class Header(NamedTuple):
  """The header of a table, with the number of lines up to it."""

  lines: int
  names: list[str]
  dialect: dict[str, Any]


def columns(present: list[str], column: Column, where: str) -> list[str]:
  """Returns the name of the text or chat, or those of prompt and completion."""
  if not column:
    found = set(_PAIR) & set(present)
    single = next((x for x in _SINGLE if x in present), None)
    is_pair = len(found) == 2 or (found and not single)
    column = _PAIR if is_pair else single or 'text'
  names = [column] if isinstance(column, str) else list(column)
  for name in names:
    if name not in present:
      raise ValueError(
        f'{where} must have the column {name!r}, got {checks.brief(present)}: set `column`'
      )
  return names


def header(text: str, column: Column) -> Header | None:
  """Finds the line that names a wanted column, in the beginning of a table."""
  wanted = [column] if isinstance(column, str) else column
  wanted = {x.lower(): x for x in (wanted if column else (*_PAIR, *_SINGLE))}
  found = []
  for number, line in enumerate(text.split('\n')[:_TITLE_LINES], 1):
    for delimiter in ',;\t|':
      # Unless the header has such spaces too, they belong to the text.
      dialect = {
        'delimiter': delimiter,
        'skipinitialspace': f'{delimiter} ' in line,
      }
      cells = [x.strip() for x in next(csv.reader([line], **dialect), [])]
      if hits := len(wanted.keys() & map(str.lower, cells)):
        names = [
          x if x in wanted.values() else wanted.get(x.lower(), x) for x in cells
        ]
        found.append((hits, Header(number, names, dialect)))
  return max(found, key=lambda x: x[0])[1] if found else None


def of_table(stream: IO[bytes], column: Column) -> Records:
  """Yields the rows of a CSV file."""
  checks.fits_in_memory('the table', 6 * stream.seek(0, os.SEEK_END))
  lines, notes = delimited.decode(contents.unzipped(stream).read())
  for note in notes:
    readers.print_once(f'a table is not UTF-8, and is {note}')
  found = header(''.join(lines[:_TITLE_LINES]), column)
  if found is None:
    raise ValueError(
      f'a header must name the column {column!r}, got {checks.brief("".join(lines[:1]))}'
    )
  start, names, dialect = found
  for name in columns(names, column, 'the header'):
    if names.count(name) > 1:
      raise ValueError(f'several columns are named {name!r}')
  csv.field_size_limit(max(csv.field_size_limit(), 2**31 - 1))
  reader = csv.reader(lines[start:], strict=True, **dialect)
  where = f'line {start + 1}'
  try:
    for cells in reader:
      if ''.join(cells).strip():
        if len(cells) < len(names) or any(cells[len(names) :]):
          raise csv.Error(f'{len(cells)} cells for {len(names)} columns')
        yield dict(zip(names, cells, strict=False)), where
      where = f'line {start + reader.line_num + 1}'
  except csv.Error as error:
    raise ValueError(
      f'{where} must be a row of CSV, in which a cell with {dialect["delimiter"]!r} is quoted '
      f'and its quotes are doubled ({error})'
    ) from None


def of_json(stream: IO[bytes], column: Column) -> Records:
  """Yields the objects of JSON Lines, or of one array."""
  is_array = re.match(r'\s*\[', contents.head(stream))
  if is_array:
    checks.fits_in_memory('the JSON array', 6 * stream.seek(0, os.SEEK_END))
  with contents.decoded(stream) as text:
    if is_array:
      rule = 'the file must be one JSON array, or one object per line'
      values = zip(
        _parsed(text.read(), 1, rule),
        (f'record {i}' for i in itertools.count(1)),
        strict=False,
      )
    else:
      values = (
        (_parsed(x, i, f'line {i} must be one JSON object'), f'line {i}')
        for i, x in enumerate(text, 1)
        if not x.isspace()
      )
    for value, where in values:
      if not isinstance(value, dict):
        raise ValueError(
          f'{where} must be one JSON object, got {checks.brief(value)}'
        )
      yield value, where


def of_parquet(stream: IO[bytes], column: Column) -> Records:
  """Yields the rows of a Parquet file, with the columns that are used."""
  from pyarrow import parquet

  # Without a buffer size, a whole row group is read at once.
  table = parquet.ParquetFile(
    stream, buffer_size=2**20, pre_buffer=False, page_checksum_verification=True
  )
  present = table.schema_arrow.names
  names = columns(present, column, 'the table') + [TOOLS] * (TOOLS in present)
  batches = table.iter_batches(256, columns=names, use_threads=False)
  rows = (row for batch in batches for row in batch.to_pylist())
  number = 0
  for number, row in enumerate(rows, 1):
    yield row, f'row {number}'
  if number != table.metadata.num_rows:  # pyarrow skips pages of unknown types.
    raise ValueError(
      f'damaged: read {number} of {table.metadata.num_rows} rows'
    )


def _parsed(text: str, line: int, rule: str) -> Any:
  """Returns the JSON value of a text that begins at this line."""
  contents.require_text(text, line)
  try:
    return json.loads(text.rstrip())
  except json.JSONDecodeError as error:
    place = f'line {error.lineno}, ' * (error.lineno > 1)
    raise ValueError(
      f'{rule}: {error.msg}: {place}column {error.colno}'
    ) from None
  except RecursionError:
    raise ValueError(f'{rule}: nested too deeply') from None

"""Finds the files of each source of a corpus, checks them, and gets their tokens."""

from __future__ import annotations

import os
import pathlib
import re
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from jax_dsgd._internal import checks, paths
from jax_dsgd.trainer.data.text import documents, encoding, token_files, windows

Paths = paths.PathLike | Sequence[paths.PathLike]

_SPLIT = re.compile(
  r'(?<![a-z])(test|val|valid|validation|dev|eval)(?![a-z])', re.IGNORECASE
)


class Entry(NamedTuple):
  """The files of one entry of a path."""

  name: str
  files: list[pathlib.Path]


def _listed(name: str, value: Any) -> list[str]:
  if value in ('', None):
    return []
  values = value if isinstance(value, list | tuple) else [value]
  if not values or not all(
    x and isinstance(x, str | os.PathLike) for x in values
  ):
    raise ValueError(
      f'{name} must be a string or a list of strings, got {checks.brief(value)}'
    )
  return [os.fspath(x) for x in values]


def find(
  path: Paths, test_path: Paths
) -> tuple[list[Entry], list[Entry], list[str]]:
  """Returns the training files, the test files, and the names of skipped files."""
  train = []
  test = []
  skipped = []
  for name in _listed('test_path', test_path):
    files, others = documents.find(name)
    test.append(Entry(name, files))
    skipped += others
  test_files = {os.path.realpath(x) for entry in test for x in entry.files}

  for name in _listed('path', path):
    files, others = documents.find(name)
    skipped += others
    files = [x for x in files if os.path.realpath(x) not in test_files]
    if not files:
      raise ValueError(f'{name} must have a file that is not in test_path')
    held_out = [x for x in files if token_files.is_held_out(x)]
    if 0 < len(held_out) < len(files):
      files = [x for x in files if x not in held_out]
      if test_files:
        skipped += [x.name for x in held_out]
      else:
        test.append(Entry(str(held_out[0]), held_out))
    train.append(Entry(name, files))
  return (
    train or [Entry('shakespeare', [documents.SHAKESPEARE])],
    test,
    skipped,
  )


def inspect(files: encoding.Files, column: documents.Column) -> list[str]:
  """Checks the contents against the names and `column`, and returns a remark on them."""
  _listed('column', column)
  kinds, found = zip(
    *(documents.inspect(x, column) for x in files), strict=True
  )
  if column and not documents.READERS.keys() & kinds:
    raise ValueError(
      f'column needs .jsonl, .csv or .parquet files, got {files[0]}'
    )
  remarks = [x for x in found if x]
  others = f' ({len(remarks) - 1:,} more such files)' * (len(remarks) > 1)
  return [x + others for x in remarks[:1]]


def other_splits(entries: Sequence[Entry]) -> list[str]:
  """Returns a remark if files that are named as a test split are training data."""
  for entry in entries:
    # Only the names that tell its files apart count.
    top = os.path.commonpath(entry.files)
    found = [x for x in entry.files if _SPLIT.search(os.path.relpath(x, top))]
    if 0 < len(found) < len(entry.files):
      others = f' ({len(found) - 1:,} more such files)' * (len(found) > 1)
      return [
        f'{found[0]} is training data too{others}: to hold it out, set `test_path`'
      ]
  return []


def tokens(
  entry: Entry,
  shards: dict[pathlib.Path, windows.Shard],
  encode: Callable[[encoding.Files], windows.Shard | None],
) -> windows.Source:
  """Returns the tokens of an entry."""
  source = [shards[x] for x in entry.files if x in shards]
  if texts := [x for x in entry.files if x not in shards]:
    if source or not (encoded := encode(texts)):
      raise ValueError(
        f'{entry.name}: text beside token files must be a source of its own, '
        'with their `tokenizer`'
      )
    if 0 < encoded.notes.skipped == encoded.notes.records:
      lost = ''.join(
        f'; the template drops {x}' for x, _ in encoded.reading.lost
      )
      raise ValueError(
        f"{entry.name} must have a target: a completion, or a message of the role 'assistant'"
        f'{lost}'
      )
    source = [encoded]
  if windows.size(source) < 2:
    raise ValueError(
      f'{entry.name} must hold at least 2 tokens, got {windows.size(source)}'
    )
  return source

"""Finds the files of each source of a corpus, checks them, and gets their tokens."""

from __future__ import annotations

import itertools
import os
import pathlib
import re
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from jax_dsgd._internal import checks, paths
from jax_dsgd.trainer.data import compression, versions
from jax_dsgd.trainer.data.text import documents, encoding, token_files, windows

Paths = paths.PathLike | Sequence[paths.PathLike]
Files = list[pathlib.Path]

_SPLIT = re.compile(
  r'(?<![a-z])(?:(?P<train>train(?:ing)?)|(?P<test>test(?:ing)?)'
  r'|(?P<validation>val|valid|validation|dev|eval))(?:set)?(?![a-z])'
)
_DOUBTFUL = re.compile(
  r'(?<![a-z])(test(s|ing)?|val|valid|validation|dev|eval(s|uation)?|h[eo]ld[ _-]?out)'
  r'(sets?|data|split)?(?![a-z])'
)
_ENDING = r'[\d_-]*(of-\d+)?\.[\w.]+$'  # a shard's number, and the extensions
# Unlike source code and manuals, such files are rarely named after a split by chance.
_DATA = re.compile(r'\.(txt|raw|tokens|jsonl?|ndjson|[ct]sv|parquet|bin)$')


class Entry(NamedTuple):
  """The files of one entry of a path, and whether test files were found beside them."""

  name: str
  files: list[pathlib.Path]
  has_tests: bool = False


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
    held_out = _held_out(files)
    has_tests = 0 < len(held_out) < len(files)
    if has_tests:
      # Beside test files, the validation files are not read.
      splits = _splits(files) if versions.current() > 2 else {}
      tests = [x for x in held_out if x in splits and splits[x]['test']]
      tests = [] if test_files else tests or held_out
      test += [Entry(str(tests[0]), tests)] if tests else []
      skipped += [x.name for x in held_out if x not in tests]
      files = [x for x in files if x not in held_out]
    train.append(Entry(name, files, has_tests))
  if versions.current() > 3:
    train = _without_doubts(train)
  return (
    train or [Entry('shakespeare', [documents.SHAKESPEARE])],
    test,
    skipped,
  )


def _without_doubts(entries: list[Entry]) -> list[Entry]:
  """Refuses a training file that may be a test file, unless another entry selects it."""
  doubts = [_doubtful(x.files) for x in entries]
  pairs = list(zip(entries, doubts, strict=True))
  named = {
    os.path.realpath(x) for y, found in pairs if not found for x in y.files
  }
  for entry, found in pairs:
    if others := [x for x in found if os.path.realpath(x) not in named]:
      more = f' and {len(others) - 1:,} more' * (len(others) > 1)
      raise ValueError(
        f'{others[0]}{more} in {entry.name} may be test data: add such files to `test_path` to '
        'hold them out, or to `path` as an entry of their own to train on them'
      )
  return [
    x._replace(files=[y for y in x.files if y not in found])
    for x, found in pairs
  ]


def _doubtful(files: Files) -> Files:
  """Returns the data files with a word such as 'test' in their paths, unless all have one."""
  top = os.path.commonpath(files)

  def words(file):
    return re.sub(
      '(?<=[a-z])(?=[A-Z])', ' ', os.path.relpath(file, top)
    ).lower()

  found = [x for x in files if _DOUBTFUL.search(words(x))]
  is_data = (_DATA.search(compression.plain_name(x.name)) for x in found)
  return (
    [*itertools.compress(found, is_data)] if len(found) < len(files) else []
  )


def _splits(files: Files) -> dict[pathlib.Path, re.Match[str]]:
  """Returns the first name of a split in each file's path, below the common folder."""
  top = os.path.commonpath(files)
  found = {x: _SPLIT.search(os.path.relpath(x, top).lower()) for x in files}
  return {x: match for x, match in found.items() if match}


def _held_out(files: Files) -> Files:
  """Returns the files that belong to a test or validation split."""
  splits = _splits(files) if versions.current() > 2 else {}
  prefixes = {x: m.string[: m.start()] for x, m in splits.items()}
  of_train = {prefixes[x] for x, m in splits.items() if m['train']}
  are_all_splits = bool(of_train) and len(splits) == len(files)
  others = (x.name.lower() for x in files if x not in splits)
  stems = {'', *(re.sub(_ENDING, '', x) for x in others)}

  def is_held_out(file: pathlib.Path) -> bool:
    if not (match := splits.get(file)) or match['train']:
      return False
    has_twin = prefixes[file] in of_train  # wiki.test.txt and wiki.train.txt
    if not _DATA.search(compression.plain_name(file.name)):
      return has_twin and are_all_splits
    # Without a training split: test.txt, or wiki_test.txt beside wiki_01.txt
    is_last = bool(re.match(_ENDING, match.string[match.end() :]))
    is_plain = is_last and prefixes[file].rstrip('_.- ') in stems
    is_plain &= match['test'] != 'testing'  # Manuals have such chapters.
    return has_twin or are_all_splits or is_plain

  return [x for x in files if token_files.is_held_out(x) or is_held_out(x)]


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
    found = [x for x, m in _splits(entry.files).items() if not m['train']]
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
      lost = ''.join(f'; the template drops {x}' for x, _ in encoded.notes.lost)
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

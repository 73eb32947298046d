"""Finds the files of a corpus, and streams the documents of text, JSON Lines and Parquet."""

from __future__ import annotations

import codecs
import contextlib
import fnmatch
import gzip
import io
import json
import os
import pathlib
import re
import zlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import IO, Any, NamedTuple

from jax_dsgd import checks, paths
from jax_dsgd.trainer import ownership

Column = str | Sequence[str]

SHAKESPEARE = (
  pathlib.Path(__file__).parents[1] / 'files' / 'shakespeare_roles.txt.gz'
)
BLOCK = 2**17  # Characters that are read and encoded at a time
_KINDS = {
  '.bin': 'tokens',
  '.json': 'json',
  '.jsonl': 'json',
  '.ndjson': 'json',
  '.parquet': 'parquet',
}
_IN_FOLDERS = re.compile(
  r'\.((txt|md|rst|jsonl|ndjson)(\.gz)?|json\.gz|parquet)$', re.IGNORECASE
)
# Decoding turns invalid bytes into surrogates.
_NOT_TEXT = re.compile('[\0\ud800-\udfff]')


class Document(NamedTuple):
  """A text in consecutive blocks, its prompt if it is a completion, and its place."""

  blocks: Iterable[str]
  prompt: str | None = None
  where: str = ''


def kind(file: pathlib.Path) -> str:
  """Returns the format of a file, by its name."""
  if file == SHAKESPEARE:
    return 'roles'
  _, suffix = os.path.splitext(file.name.lower().removesuffix('.gz'))
  return _KINDS.get(suffix, 'text')


def find(path: paths.PathLike) -> tuple[list[pathlib.Path], list[str]]:
  """Returns the sorted files of a file, folder or glob, and the names that a folder skips.

  What runs have written is no data, so a workdir may be inside the folder.
  """
  location = paths.absolute(os.path.expanduser(path))
  if location.is_dir():
    found = ownership.without_outputs(_glob(location, ['**', '*']), location)
    found.sort(key=str)
    files = _distinct(_of_folder(found))
    if not files:
      raise ValueError(
        f'{path} must hold .txt, .md, .rst, .jsonl, .parquet or .bin files; '
        'select other files with a glob'
      )
    return files, sorted(x.name for x in set(found) - set(files))
  if location.exists():
    return [location], []

  # The current folder is no part of the pattern.
  parts = os.path.expanduser(path).split('/')
  fixed = next((i for i, x in enumerate(parts) if re.search(r'[*?[]', x)), -1)
  folder = paths.absolute(''.join(f'{x}/' for x in parts[:fixed]))
  found = ownership.without_outputs(_glob(folder, parts[fixed:]), folder)
  files = _distinct(found)
  if not files:
    raise FileNotFoundError(f'no file matches {location}')
  return files, []


def size(file: pathlib.Path) -> int:
  """Returns the bytes of a local file or an object."""
  with file.open('rb') as stream:
    return stream.seek(0, os.SEEK_END)


def read(
  files: Sequence[pathlib.Path],
  column: Column,
  progress: Callable[[int], Any] = int,
) -> Iterator[Document]:
  """Yields a document per text file or record. Consume each before taking the next.

  Args:
    files: the files, in order.
    column: the name of the text in a record, or those of prompt and completion.
    progress: is called with the number of bytes read so far.
  """
  done = 0
  for file in files:
    with file.open('rb') as stream:

      def tracked(items, file=file, stream=stream, done=done):
        with _errors_of(file):
          for item in items:
            progress(done + stream.tell())
            yield item

      if kind(file) == 'text':
        yield Document(tracked(_blocks(stream)), where=str(file))
      else:
        reader = {'json': _json_lines, 'parquet': _parquet, 'roles': _roles}
        for blocks, prompt, where in tracked(
          reader[kind(file)](stream, column)
        ):
          yield Document(blocks, prompt, f'{file}: {where}')
      done += stream.seek(0, os.SEEK_END)
      progress(done)


def blocks_of(text: str) -> Iterator[str]:
  """Yields a text in blocks."""
  return (text[i : i + BLOCK] for i in range(0, len(text), BLOCK))


def _glob(folder: pathlib.Path, pattern: list[str]) -> Iterator[pathlib.Path]:
  """Yields matching files, also in buckets. As in a shell, wildcards skip hidden names."""
  first, *rest = pattern
  if first == '**':
    yield from _glob(folder, rest or ['*'])
    rest = pattern
  for name, is_folder in paths.entries(folder).items():
    hidden = name.startswith('.') and not first.startswith('.')
    if hidden or not fnmatch.fnmatchcase(name, first):
      continue
    if is_folder and rest:
      target = os.path.realpath(folder / name)
      is_loop = pathlib.Path(os.path.realpath(folder)).is_relative_to(target)
      if not is_loop:
        yield from _glob(folder / name, rest)
    elif not is_folder and not rest:
      yield folder / name


def _distinct(files: Iterable[pathlib.Path]) -> list[pathlib.Path]:
  """Sorts files, and keeps one of those that are links to the same file."""
  return list({os.path.realpath(x): x for x in sorted(files, key=str)}.values())


def _of_folder(files: list[pathlib.Path]) -> list[pathlib.Path]:
  """Selects the files of a folder that are data."""
  tokens = [x for x in files if kind(x) == 'tokens']
  texts = [x for x in files if _IN_FOLDERS.search(x.name)]
  # nanoGPT and llm.c leave the text beside its tokens.
  if not texts or any('train' in re.split('[_.-]', x.name) for x in tokens):
    return tokens
  if any(kind(x) != 'text' for x in texts):
    return [x for x in texts if not x.name.lower().startswith('readme.')]
  return texts


@contextlib.contextmanager
def _errors_of(file: pathlib.Path) -> Iterator[None]:
  """Turns what a damaged file raises into one line with its name."""
  try:
    yield
  except (
    ValueError,
    OSError,
    EOFError,
    NotImplementedError,
    zlib.error,
  ) as error:
    raise ValueError(f'{file}: {" ".join(str(error).split())}') from None


@contextlib.contextmanager
def _decoded(stream: Any) -> Iterator[IO[str]]:
  """Opens bytes as text with universal newlines, and leaves them open."""
  is_gzip = stream.read(2) == b'\x1f\x8b'
  stream.seek(0)
  if is_gzip:
    stream = gzip.GzipFile(fileobj=stream, mode='rb')
  is_wide = stream.read(2) in (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)
  stream.seek(0)
  encoding = 'utf-16' if is_wide else 'utf-8-sig'
  text = io.TextIOWrapper(stream, encoding, errors='surrogateescape')
  try:
    yield text
  finally:
    if not text.closed:
      text.detach()


def _require_text(text: str, line: int) -> None:
  if bad := _NOT_TEXT.search(text):
    line += text.count('\n', 0, bad.start())
    remove = 'remove its NUL bytes, or ' if bad[0] == '\0' else ''
    raise ValueError(
      f'line {line} is not UTF-8 text: {remove}save the file as UTF-8, plain or with gzip'
    )


def _blocks(stream: IO[bytes]) -> Iterator[str]:
  line = 1
  with _decoded(stream) as text:
    while block := text.read(BLOCK):
      _require_text(block, line)
      line += block.count('\n')
      yield block


def _roles(stream: IO[bytes], column: Column) -> Iterator[Document]:
  """Yields the lines of each role of the shipped plays."""
  for record in ''.join(_blocks(stream)).split('\x1e')[1:]:
    yield Document([record.partition('\n')[2]])


def _json_lines(stream: IO[bytes], column: Column) -> Iterator[Document]:
  with _decoded(stream) as text:
    for number, line in enumerate(text, 1):
      if line.isspace():
        continue
      _require_text(line, number)
      rule = f'line {number} must be one JSON object'
      if line.startswith('['):
        raise ValueError(f"{rule}, got an array: convert it with jq -c '.[]'")
      try:
        record = json.loads(line.rstrip())
      except json.JSONDecodeError as error:
        raise ValueError(f'{rule}: {error.msg}: column {error.colno}') from None
      except RecursionError:
        raise ValueError(f'{rule}: nested too deeply') from None
      if not isinstance(record, dict):
        raise ValueError(f'{rule}, got {checks.brief(record)}')
      yield _document(record, column, f'line {number}')


def _parquet(stream: IO[bytes], column: Column) -> Iterator[Document]:
  from pyarrow import parquet

  # Without a buffer size, a whole row group is read at once.
  table = parquet.ParquetFile(
    stream, buffer_size=2**20, pre_buffer=False, page_checksum_verification=True
  )
  names = _columns(table.schema_arrow.names, column, 'the table')
  batches = table.iter_batches(256, columns=names, use_threads=False)
  records = (record for batch in batches for record in batch.to_pylist())
  number = 0
  for number, record in enumerate(records, 1):
    yield _document(record, names, f'row {number}')
  if number != table.metadata.num_rows:  # pyarrow skips pages of unknown types.
    raise ValueError(
      f'damaged: read {number} of {table.metadata.num_rows} rows'
    )


def _columns(present: list[str], column: Column, where: str) -> list[str]:
  """Returns the name of the text, or those of prompt and completion."""
  if not column:
    pair = ['prompt', 'completion']
    found = set(pair) & set(present)
    is_pair = len(found) == 2 or (found and 'text' not in present)
    column = pair if is_pair else 'text'
  names = [column] if isinstance(column, str) else list(column)
  for name in names:
    if name not in present:
      raise ValueError(
        f'{where} must have the column {name!r}, got {checks.brief(present)}: set `column`'
      )
  return names


def _document(record: dict[str, Any], column: Column, where: str) -> Document:
  names = _columns(list(record), column, where)
  for name in names:
    # JSON can escape half of a surrogate pair.
    if not isinstance(record[name], str) or _has_surrogate(record[name]):
      raise ValueError(
        f'{where}: {name!r} must be Unicode text, got {checks.brief(record[name])}'
      )
  blocks = blocks_of(record[names[-1]])
  return Document(blocks, record[names[0]] if names[1:] else None, where)


def _has_surrogate(text: str) -> bool:
  try:
    for block in blocks_of(text):
      block.encode()
  except UnicodeError:
    return True
  return False

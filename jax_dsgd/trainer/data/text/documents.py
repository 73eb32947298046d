"""Finds the files of a corpus, and streams their documents."""

from __future__ import annotations

import contextlib
import csv
import fnmatch
import functools
import os
import pathlib
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import IO, Any, NamedTuple

from jax_dsgd._internal import checks, paths
from jax_dsgd.trainer import ownership
from jax_dsgd.trainer.data import compression, delimited, versions
from jax_dsgd.trainer.data.text import (
  cache,
  columns,
  contents,
  messages,
  records,
)

Column = records.Column

SHAKESPEARE = (
  pathlib.Path(__file__).parents[1] / 'files' / 'shakespeare_roles.txt.gz'
)
BLOCK = 2**17  # Characters that are read and encoded at a time
_KINDS = {
  '.bin': 'tokens',
  '.csv': 'table',
  '.json': 'json',
  '.jsonl': 'json',
  '.ndjson': 'json',
  '.parquet': 'parquet',
  '.tsv': 'table',
}
_UNQUOTED = functools.partial(records.of_table, quoting=csv.QUOTE_NONE)
READERS = {
  'json': records.of_json,
  'parquet': records.of_parquet,
  'table': records.of_table,
  'unquoted': _UNQUOTED,
  'speech': _UNQUOTED,
}
_IN_FOLDERS = re.compile(
  r'\.((txt|md|rst|jsonl|ndjson)(\.gz)?|json\.gz|parquet)$', re.IGNORECASE
)
# What a folder gives that has none of these but a README; the Hub's own files are no data.
_IN_OTHER_FOLDERS = re.compile(
  r'(?!(dataset_(info|infos|dict)|state)\.json$).*\.(txt|md|rst|jsonl|ndjson|json|csv|tsv|parquet)'
)
_VERSION = 5  # of `inspect`


class Document(NamedTuple):
  """A text in consecutive blocks, its prompt if it is a completion, and its place.

  A chat is a prompt without a text.

  Attributes:
    remark: what a user should know about the columns of its file.
    oldest_reader: the first version of the reader that reads it in this way.
    is_rejected: whether its record marks the answer as bad.
  """

  blocks: Iterable[str]
  prompt: str | messages.Chat | None = None
  where: str = ''
  remark: str = ''
  oldest_reader: int = versions.Text.FIRST
  is_rejected: bool = False


def kind(file: pathlib.Path) -> str:
  """Returns the format of a file, by its name."""
  if file == SHAKESPEARE:
    return 'roles'
  _, suffix = os.path.splitext(compression.plain_name(file.name))
  return _KINDS.get(suffix, 'text')


def inspect(file: pathlib.Path, column: Column) -> tuple[str, str | None]:
  """Returns the `kind` as which a file is read, and a remark if a user may expect another.

  Raises:
    ValueError: its content cannot be what its name says.
  """
  if paths.is_bucket(file):  # An object is read once per generation.
    reader = _VERSION, versions.current()
    key = ['inspect', reader, str(file), paths.generation(file), column]
    return tuple(cache.remembered(key, lambda: _inspect(file, column)))
  if file == SHAKESPEARE or not file.is_file():
    return kind(file), None
  return _inspect(file, column)


def _inspect(file: pathlib.Path, column: Column) -> tuple[str, str | None]:
  named = kind(paths.with_data(file))
  with _errors_of(file), file.open('rb') as stream:
    found = contents.binary_format(stream)
    if found == contents.PARQUET and named != 'tokens':
      return 'parquet', None
    if named not in ('tokens', 'parquet'):
      found = contents.binary_format(compression.unpacked(stream))
    if found:
      raise ValueError(f'its content is {found}: convert or unpack it')
    if named in ('tokens', 'parquet'):
      return named, None
    compression.probe(stream)
    head = contents.head(stream)
    is_json = contents.is_json(head)
    head = head.partition('\n')[0] if named == 'text' else head
    header = None if is_json else records.header(head, column)
    has_columns = header and len(header.names) > 1
    if named == 'json' and has_columns and head.lstrip()[:1] not in '{[':
      raise ValueError('its content is a table, and no JSON: name it .csv')
    if named == 'table' and is_json:
      raise ValueError('its content is JSON, and no table: name it .jsonl')
  plain = f'{file} is read as plain text'
  if named == 'table' and not (header or column):
    return 'text', f'{plain}, with its header: for records, set `column`'
  titles = head.split('\n')[: header.lines - 1] if header else []
  if named == 'table' and header:
    quoting, notes = _stray_quotes(file, header)
    if any(re.match(r'(?!sep=)\W*\w', x) for x in titles):
      notes.append(
        f'line {header.lines} is the header, and those above it are skipped'
      )
    remark = f'{file}: {"; ".join(notes)}' if notes else None
    return named if quoting == 'quoted' else quoting, remark
  if named == 'text' and (is_json or has_columns):
    content, suffix = ('JSON', 'jsonl') if is_json else ('a table', 'csv')
    return (
      named,
      f'{plain}, but looks like {content}: for records, name it .{suffix}',
    )
  return named, None


def _stray_quotes(file: pathlib.Path, header: records.Header) -> Any:
  """Returns `delimited.stray_quotes`, which reads a whole table, once per content."""

  def scan():
    with _errors_of(file), file.open('rb') as stream:
      lines = records.table_lines(stream)
    lines[: header.lines - 1] = ['\n'] * (header.lines - 1)
    return delimited.stray_quotes(
      lines, version=versions.current(), strict=True, **header.dialect
    )

  return cache.remembered(
    ['quotes', _VERSION, versions.current(), cache.digest(file), header], scan
  )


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
    read_as, _ = inspect(file, column)
    with file.open('rb') as stream:

      def tracked(items, file=file, stream=stream, done=done):
        with _errors_of(file):
          for item in items:
            progress(done + stream.tell())
            yield item

      if read_as == 'text':
        yield Document(tracked(_blocks(stream)), where=str(file))
      else:
        found = (
          _roles(stream)
          if read_as == 'roles'
          else _documents(READERS[read_as](stream, column), column)
        )
        for document in tracked(found):
          remark = document.remark and f'{file}: {document.remark}'
          where = f'{file}: {document.where}'
          yield document._replace(where=where, remark=remark)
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
  if not tokens and all(map(_is_readme, texts)):
    names = {x: compression.plain_name(x.name) for x in files}
    texts = [x for x in files if _IN_OTHER_FOLDERS.fullmatch(names[x])]
  # nanoGPT and llm.c leave the text beside its tokens.
  if not texts or any('train' in re.split('[_.-]', x.name) for x in tokens):
    return tokens
  if any(kind(x) != 'text' for x in texts):
    return [x for x in texts if not _is_readme(x)]
  return texts


def _is_readme(file: pathlib.Path) -> bool:
  return file.name.lower().startswith('readme.')


@contextlib.contextmanager
def _errors_of(file: pathlib.Path) -> Iterator[None]:
  """Turns what a damaged file raises into one line with its name."""
  try:
    yield
  except MemoryError:
    raise ValueError(f'{file}: its records do not fit in memory') from None
  except (ValueError, OSError, NotImplementedError) as error:
    raise ValueError(f'{file}: {" ".join(str(error).split())}') from None


def _blocks(stream: IO[bytes]) -> Iterator[str]:
  line = 1
  with contents.decoded(stream) as text:
    while block := text.read(BLOCK):
      contents.require_text(block, line)
      line += block.count('\n')
      yield block


def _roles(stream: IO[bytes]) -> Iterator[Document]:
  """Yields the lines of each role of the shipped plays."""
  for record in ''.join(_blocks(stream)).split('\x1e')[1:]:
    yield Document([record.partition('\n')[2]])


def _documents(found: records.Records, column: Column) -> Iterator[Document]:
  """Yields the document of each record. The first decides whether texts may be chats."""
  has_chats = None
  for record, where in found:
    choice = columns.choose(record, column, where)
    values = [record[name] for name in choice.names]
    is_first = has_chats is None
    if is_first:
      # A completion that is a whole chat may be the very text to learn.
      has_chats = messages.is_chat(values[0]) or messages.is_answer(values[-1])
    # A table holds messages as text.
    is_named = choice.names[-1] in columns.CHATS
    is_text = isinstance(values[0], str) and (
      has_chats or is_named and re.match(r'\s*\[\s*\{', values[0])
    )
    is_list = any(isinstance(x, list) for x in values)
    if (is_text or is_list) and not choice.is_instruction:
      document = _of_chat(record, values, where)
      is_unusual = is_text and not is_named
    else:
      document = _of_texts(choice, values, where)
      is_unusual = False
    skips_column = not column and [choice] != columns.by_name(*record)[:1]
    if is_unusual or skips_column:
      oldest = max(document.oldest_reader, versions.Text.CHATS)
      document = document._replace(oldest_reader=oldest)
    if document.prompt is not None and columns.is_rejected(
      record, choice, where
    ):
      document = document._replace(is_rejected=True)
    if is_first:
      is_chat = isinstance(document.prompt, messages.Chat)
      remark = '' if column else columns.remark(record, choice, is_chat=is_chat)
      if not is_chat and any(map(messages.looks_like_chat, map(str, values))):
        remark = f'{where} looks like messages, but is read as plain text'
      document = document._replace(remark=remark)
    yield document


def _of_chat(record: dict[str, Any], values: list[Any], where: str) -> Document:
  others = record.get(columns.TOOLS), record.get(columns.SYSTEM)
  try:
    chat = messages.of_columns(values, *others)
  except (ValueError, RecursionError) as error:
    raise ValueError(f'{where}: {error}') from None
  return Document((), chat, where, oldest_reader=chat.oldest_reader)


def _of_texts(
  choice: columns.Choice, values: list[Any], where: str
) -> Document:
  *prompt, completion = zip(choice.names, values, strict=True)
  if choice.is_instruction:
    prompt = [(name, x) for name, x in prompt if not messages.is_empty(x)]
  for name, value in (*prompt, completion):
    # JSON can escape half of a surrogate pair.
    if not isinstance(value, str) or _has_surrogate(value):
      raise ValueError(
        f'{where}: {name!r} must be Unicode text, got {checks.brief(value)}'
      )
  joined = '\n\n'.join(x for _, x in prompt) + '\n' * choice.is_instruction
  return Document(
    blocks_of(completion[1]), joined if values[1:] else None, where
  )


def _has_surrogate(text: str) -> bool:
  try:
    for block in blocks_of(text):
      block.encode()
  except UnicodeError:
    return True
  return False

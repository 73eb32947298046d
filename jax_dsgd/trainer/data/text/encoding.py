"""Encodes documents into the cache, keyed by the content of files and tokenizer."""

from __future__ import annotations

import array
import collections
import contextlib
import dataclasses
import hashlib
import importlib.metadata
import itertools
import pathlib
from collections.abc import Iterable, Iterator, Sequence
from typing import IO, Any, NamedTuple

import numpy as np

from jax_dsgd.trainer.data import versions
from jax_dsgd.trainer.data.text import (
  cache,
  chats,
  cuts,
  documents,
  messages,
  packing,
  tokenization,
  windows,
)

Files = Sequence[pathlib.Path]
_BATCH = 2**20  # Characters that are encoded in parallel
_VERSION = 4  # Raise it when the same files get other tokens or notes.
_CHAT_VERSION = 1  # Raise this one if only chats do.
_CHATS = 256  # that are rendered at a time
_SHOWN = 64  # tokens of a first text
_TAIL = 256  # Characters in which a text's own end token is sought


class _Piece(NamedTuple):
  """Stands for `before + encode(text)[skip:] + after`. The text begins with the prompt."""

  text: str
  skip: int
  before: Sequence[int]
  after: list[int]
  prompt: str = ''
  is_first: bool = True


def characters(
  files: Files, column: documents.Column
) -> tokenization.Tokenizer:
  """Returns the tokenizer of the sorted characters, with end-of-text for several documents."""
  content = _content(files, column)

  def scan():
    symbols = set()
    for document in _read(files, column, content, 'Scanning'):
      if isinstance(document.prompt, str):
        symbols.update(document.prompt)
      for block in document.blocks:
        symbols.update(block)
    return sorted(symbols)

  symbols = cache.remembered(['characters', content], scan)
  if not symbols:
    raise ValueError(f'{files[0]} holds no text')
  is_one_document = [x for x, _ in content[1]] == ['text']
  return tokenization.of_characters(symbols, eos=not is_one_document)


def encode(
  files: Files,
  tokenizer: tokenization.Tokenizer,
  column: documents.Column,
  length: int,
  *,
  document_mask: bool = False,
) -> windows.Shard:
  """Returns the tokens of all documents. Records with prompts are packed for `length`."""
  content = _content(files, column)
  has_prompts = next(
    (x.prompt is not None for x in documents.read(files, column)), False
  )
  if has_prompts and length < 2:
    raise ValueError('sequence_length must be at least 2 with prompts, got 1')
  unsigned = '<u2' if tokenizer.size <= 2**16 else '<u4'
  dtype = '<i4' if has_prompts or document_mask else unsigned
  window = length if has_prompts else 0

  def write(stream, in_words=tokenizer.cuts_words):
    encoder = _Encoder(tokenizer, window, document_mask, in_words)
    for file, (kind, _) in zip(files, content[1], strict=True):
      encoder.needs(versions.Text.CHATS, documents.kind(file) == 'table')
      encoder.needs(versions.Text.ALIASES, kind == 'unquoted')
      encoder.needs(versions.Text.SPEECH, kind == 'speech')
    try:
      with contextlib.closing(
        _read(files, column, content, 'Encoding')
      ) as found:
        return encoder.write(stream, found, dtype)
    except cuts.JoinError:
      stream.seek(0)
      stream.truncate()
    return write(stream, in_words=False)

  code = [_VERSION, importlib.metadata.version('tokenizers')]
  if has_prompts:  # Large corpora of text keep their entries.
    code += [_CHAT_VERSION, *['feedback'] * (versions.current() > 3)]
  settings = [tokenizer.definition, tokenizer.settings, window, document_mask]
  file, summary = cache.entry([content, code, settings], write)
  notes = packing.Notes(
    **summary.pop('counts'),
    lost=tuple(summary.pop('lost').items()),
    ends=tuple(summary.pop('ends')),
  )
  return windows.Shard(file, dtype, offset=0, notes=notes, **summary)


@dataclasses.dataclass
class _Encoder:
  """One pass over the documents of a source. `window` is 0 unless they have prompts."""

  tokenizer: tokenization.Tokenizer
  window: int
  document_mask: bool
  in_words: bool
  # The fields of `packing.Notes`
  counts: Any = dataclasses.field(default_factory=collections.Counter)
  ends: set[int | None] = dataclasses.field(default_factory=set)
  lost: Any = dataclasses.field(default_factory=collections.Counter)

  def needs(self, version: int, condition: bool = True) -> None:
    """Notes, under a condition, that the readers before a version made other tokens."""
    if condition and version > self.counts['oldest_reader']:
      self.counts['oldest_reader'] = version

  def write(
    self, stream: IO[bytes], found: Iterable[documents.Document], dtype: str
  ) -> dict[str, Any]:
    """Writes the tokens, and returns their number and digest, and the notes."""
    sha = hashlib.sha256()
    size = 0
    for batch in _batches(self._all_pieces(filter(self._is_accepted, found))):
      tokens = array.array('i')
      for piece, ids in zip(
        batch, _encoded(batch, self.tokenizer), strict=True
      ):
        for part in self._parts(ids) if self.window else [ids]:
          # A record that does not fit in the window begins the next one.
          room = -(size + len(tokens)) % self.window if self.window else 0
          if len(part) > room:
            tokens.extend([~0] * room)
          tokens.extend(part)
          if part and 'first' not in self.counts:
            shown = part if self.window else part[:_SHOWN]
            self.counts['first'] = packing.marked(shown, self.tokenizer.decode)
          if self.document_mask and piece.is_first and part:
            tokens[-len(part)] = ~(max(part[0], ~part[0]) + windows.START)
      data = np.asarray(tokens).astype(dtype, copy=False).data
      sha.update(data)
      stream.write(data)
      size += len(tokens)
    return {
      'size': size,
      'digest': sha.hexdigest(),
      'counts': self.counts,
      'lost': self.lost,
      'ends': sorted(x for x in self.ends if x is not None),
    }

  def _is_accepted(self, document: documents.Document) -> bool:
    if document.is_rejected:
      self.counts['rejected'] += 1
    return not document.is_rejected

  def _parts(self, ids: Sequence[int]) -> Iterable[Sequence[int]]:
    """Counts a record, and returns its parts."""
    needed = packing.needed(ids)
    counts = self.counts
    counts['records'] += 1
    counts['skipped'] += not needed
    counts['cut'] += needed > self.window
    counts['longest'] = max(counts['longest'], needed)
    self.needs(versions.Text.RECORDS, not 0 < needed <= self.window)
    return (
      packing.parts(ids, self.window, self.tokenizer.prefix) if needed else ()
    )

  def _all_pieces(
    self, found: Iterable[documents.Document]
  ) -> Iterator[_Piece]:
    with chats.Encoder(self.tokenizer) as encoder:
      for is_chat, group in itertools.groupby(
        map(self._noted, found), lambda x: isinstance(x.prompt, messages.Chat)
      ):
        if not is_chat:
          yield from (x for document in group for x in self._pieces(document))
        while is_chat and (some := list(itertools.islice(group, _CHATS))):
          yield from self._of_chats(
            encoder, [(x.prompt, x.where) for x in some]
          )

  def _noted(self, document: documents.Document) -> documents.Document:
    if (document.prompt is not None) != bool(self.window):
      raise ValueError(
        f'{document.where}: all documents of a source must have a prompt or messages, or none'
      )
    self.needs(document.oldest_reader)
    if document.remark:
      self.counts.setdefault('columns', document.remark)
    return document

  def _of_chats(
    self, encoder: chats.Encoder, found: Sequence[tuple[Any, str]]
  ) -> Iterator[_Piece]:
    counts = self.counts
    for (chat, _), encoded in zip(found, encoder.encode(found), strict=True):
      self.ends |= encoded.ends
      self.lost.update(encoded.lost)
      counts['unended'] += None in encoded.ends
      counts['missing'] += any('is_missing' in x for x in chat.messages)
      counts['other_roles'] += any(
        x['role'] not in messages.ROLES for x in chat.messages
      )
      yield _Piece('', 0, encoded.ids, [])

  def _pieces(self, document: documents.Document) -> Iterator[_Piece]:
    blocks, prompt, *_ = document
    if prompt is None:
      yield from self._of_text(iter(blocks))
    elif isinstance(prompt, str):
      text = prompt + ''.join(blocks)
      piece = _Piece(text, 0, self._start(text), self._end(text), prompt)
      if len(text) > cuts.LONG:
        piece = _long_record(piece, self.tokenizer, self.in_words)
      yield piece

  def _of_text(self, blocks: Iterator[str]) -> Iterator[_Piece]:
    head = next(blocks, '')
    tail = ''

    def watched() -> Iterator[str]:
      nonlocal tail
      for block in itertools.chain([head], blocks):
        tail = (tail + block[-_TAIL:])[-_TAIL:]
        yield block

    tokenizer = self.tokenizer
    piece = None
    for text, skip, ready in cuts.pieces(
      tokenizer.encode_batch,
      watched(),
      tokenizer.boundary,
      in_words=self.in_words,
    ):
      if piece:
        yield piece
      before = ready if piece else self._start(head) + ready
      piece = _Piece(text, skip, before, [], is_first=not piece)
    if piece:
      yield piece._replace(after=self._end(tail))

  def _start(self, text: str) -> list[int]:
    """Returns the start tokens, unless a text has its own."""
    start = self.tokenizer.start_for(text)
    self.needs(versions.Text.RECORDS, start != self.tokenizer.prefix)
    return start

  def _end(self, text: str) -> list[int]:
    """Returns the end-of-text token, unless a text has its own."""
    eos = self.tokenizer.eos
    if eos is None:
      return []
    self.ends.add(eos)
    end = str(self.tokenizer.settings['eos_token'])
    has_end = text[-_TAIL:].rstrip().endswith(end)
    self.needs(versions.Text.RECORDS, has_end)
    return [] if has_end else [eos]


def _content(files: Files, column: documents.Column) -> Any:
  """Returns what determines the documents."""
  found = ((cache.digest(x), documents.inspect(x, column)[0]) for x in files)
  return [column, [(kind, digest) for digest, kind in found]]


def _read(
  files: Files, column: documents.Column, content: Any, title: str
) -> Any:
  """Yields the documents with a progress bar, and checks that they are still `content`."""
  import tqdm

  total = sum(map(documents.size, files))
  with tqdm.tqdm(
    desc=title, total=total, unit='B', unit_scale=True, delay=1, mininterval=1
  ) as bar:
    yield from documents.read(files, column, lambda n: bar.update(n - bar.n))
  if _content(files, column) != content:
    raise ValueError('a file of the corpus changed while it was read')


def _long_record(
  record: _Piece, tokenizer: tokenization.Tokenizer, in_words: bool
) -> _Piece:
  """Encodes a record with a prompt in pieces. It is held whole, at 4 bytes per token."""

  def encoded(text):
    ids = array.array('i', record.before)
    for piece in cuts.pieces(
      tokenizer.encode_batch, documents.blocks_of(text), None, in_words=in_words
    ):
      ids.extend(piece.ready)
      ids.extend(tokenizer.encode_batch([piece.text])[0][piece.skip :])
    return ids

  ids = encoded(record.text)
  if record.prompt:
    for i in range(tokenization.common_length(encoded(record.prompt), ids)):
      ids[i] = ~ids[i]
  ids.extend(record.after)
  return _Piece('', 0, ids, [])


def _batches(pieces: Iterable[_Piece]) -> Iterator[list[_Piece]]:
  batch = []
  size = 0
  for piece in pieces:
    batch.append(piece)
    # Short pieces take memory too.
    size += len(piece.text) + len(piece.before) + 100
    if size >= _BATCH:
      yield batch
      batch = []
      size = 0
  yield batch


def _encoded(
  batch: list[_Piece], tokenizer: tokenization.Tokenizer
) -> Iterator[Sequence[int]]:
  """Yields the ids of each piece, with `~id` for those of its prompt."""
  texts = tokenizer.encode_batch([piece.text for piece in batch])
  prompts = tokenizer.encode_batch([piece.prompt for piece in batch])
  for piece, text, prompt in zip(batch, texts, prompts, strict=True):
    if not piece.text and not piece.after:
      yield piece.before
      continue
    ids = [*piece.before, *text[piece.skip :], *piece.after]
    if piece.prompt:
      # A token that spans prompt and completion is a target.
      masked = len(piece.before) + tokenization.common_length(prompt, text)
      ids[:masked] = [~x for x in ids[:masked]]
    yield ids

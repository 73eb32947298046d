"""Encodes documents into the cache, keyed by the content of files and tokenizer."""

from __future__ import annotations

import array
import contextlib
import hashlib
import importlib.metadata
import pathlib
from collections.abc import Iterable, Iterator, Sequence
from typing import IO, Any, NamedTuple

import numpy as np

from jax_dsgd.trainer.data.text import (
  cache,
  cuts,
  documents,
  tokenization,
  windows,
)

Files = Sequence[pathlib.Path]
_BATCH = 2**20  # Characters that are encoded in parallel


class _Piece(NamedTuple):
  """Stands for `before + encode(text)[skip:] + after`. The text begins with the prompt."""

  text: str
  skip: int
  before: Sequence[int]
  after: list[int]
  prompt: str = ''


def characters(
  files: Files, column: documents.Column
) -> tokenization.Tokenizer:
  """Returns the tokenizer of the sorted characters, with end-of-text for several documents."""
  content = _content(files, column)

  def scan():
    symbols = set()
    for document in _read(files, column, content, 'Scanning'):
      symbols.update(document.prompt or '')
      for block in document.blocks:
        symbols.update(block)
    return sorted(symbols)

  symbols = cache.remembered(['characters', content], scan)
  if not symbols:
    raise ValueError(f'{files[0]} holds no text')
  is_one_document = [documents.kind(file) for file in files] == ['text']
  return tokenization.of_characters(symbols, eos=not is_one_document)


def encode(
  files: Files,
  tokenizer: tokenization.Tokenizer,
  column: documents.Column,
  length: int,
) -> windows.Shard:
  """Returns the tokens of all documents. Records with prompts are packed for `length`."""
  content = _content(files, column)
  has_prompts = next(
    (x.prompt is not None for x in documents.read(files, column)), False
  )
  unsigned = '<u2' if tokenizer.size <= 2**16 else '<u4'
  dtype = '<i4' if has_prompts else unsigned

  def write(stream, in_words=tokenizer.cuts_words):
    try:
      with contextlib.closing(
        _read(files, column, content, 'Encoding')
      ) as found:
        pieces = _pieces(found, tokenizer, has_prompts, in_words)
        return _write(stream, pieces, tokenizer, dtype, packing)
    except cuts.JoinError:
      stream.seek(0)
      stream.truncate()
    return write(stream, in_words=False)

  version = importlib.metadata.version('tokenizers')
  packing = length if has_prompts else None
  key = [content, tokenizer.definition, tokenizer.eos, version, packing]
  file, summary = cache.entry(key, write)
  return windows.Shard(file=file, dtype=dtype, offset=0, **summary)


def _write(
  stream: IO[bytes],
  pieces: Iterable[_Piece],
  tokenizer: tokenization.Tokenizer,
  dtype: str,
  packing: int | None,
) -> dict[str, Any]:
  """Writes the tokens, and returns their number and digest."""
  sha = hashlib.sha256()
  count = 0
  for batch in _batches(pieces):
    tokens = array.array('i')
    for ids in _encoded(batch, tokenizer):
      # A record that does not fit in the window begins the next one.
      room = -(count + len(tokens)) % packing if packing else 0
      if len(ids) > room:
        tokens.extend([~0] * room)
      tokens.extend(ids)
    data = np.asarray(tokens).astype(dtype, copy=False).data
    sha.update(data)
    stream.write(data)
    count += len(tokens)
  return {'size': count, 'digest': sha.hexdigest()}


def _content(files: Files, column: documents.Column) -> Any:
  """Returns what determines the documents."""
  return [column, [(documents.kind(x), cache.digest(x)) for x in files]]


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


def _pieces(
  found: Iterable[documents.Document],
  tokenizer: tokenization.Tokenizer,
  has_prompts: bool,
  in_words: bool,
) -> Iterator[_Piece]:
  end = [] if tokenizer.eos is None else [tokenizer.eos]
  for blocks, prompt, where in found:
    if (prompt is not None) != has_prompts:
      raise ValueError(
        f'{where}: all documents of a source must have a prompt, or none'
      )
    if prompt is not None:
      text = prompt + ''.join(blocks)
      if len(text) > cuts.LONG:
        yield _long_record(text, prompt, tokenizer, end, in_words)
      else:
        yield _Piece(text, 0, tokenizer.prefix, end, prompt)
      continue
    piece = None
    for text, skip, ready in cuts.pieces(
      tokenizer.encode_batch, blocks, tokenizer.boundary, in_words=in_words
    ):
      if piece:
        yield piece
      piece = _Piece(
        text, skip, ready if piece else tokenizer.prefix + ready, []
      )
    if piece:
      yield piece._replace(after=end)


def _long_record(
  text: str,
  prompt: str,
  tokenizer: tokenization.Tokenizer,
  end: list[int],
  in_words: bool,
) -> _Piece:
  """Encodes a record with a prompt in pieces. It is packed whole, at 4 bytes per token."""

  def encoded(text):
    ids = array.array('i', tokenizer.prefix)
    for piece in cuts.pieces(
      tokenizer.encode_batch, documents.blocks_of(text), None, in_words=in_words
    ):
      ids.extend(piece.ready)
      ids.extend(tokenizer.encode_batch([piece.text])[0][piece.skip :])
    return ids

  ids = encoded(text)
  if prompt:
    for i in range(tokenization.common_length(encoded(prompt), ids)):
      ids[i] = ~ids[i]
  ids.extend(end)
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

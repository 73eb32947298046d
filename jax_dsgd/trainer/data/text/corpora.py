"""Corpora for language models: `{'name': 'text', 'path': 'my.txt'}` in a config."""

from __future__ import annotations

import dataclasses
import json
import math
import pathlib
from collections.abc import Sequence
from typing import Any

import numpy as np

from jax_dsgd._internal import checks, paths
from jax_dsgd.trainer import extras
from jax_dsgd.trainer.data import datasets, feeds, readers, versions
from jax_dsgd.trainer.data.text import (
  cache,
  documents,
  encoding,
  order,
  packing,
  sources,
  token_files,
  tokenization,
  windows,
)

__all__ = ('Corpus', 'described', 'text')

Paths = sources.Paths
_DESCRIPTION = 'corpus.json'
_READER = max(versions.Text)


@dataclasses.dataclass(frozen=True, eq=False)
class Corpus(datasets.Dataset):
  """A data set of token windows that are read on demand. Its clients are its sources.

  Attributes:
    tokenizer: None for token files without one.
    fingerprint: identifies the tokens and masks of all windows by content.
    bounds: the first training window of each source, and the number of windows.
    ends: the ids that end documents or the assistant's turns; None if the first
      version of the reader has saved the corpus.
    document_mask: whether `~id` stands for the first input of each document.
    reader: the version of the reader that has made the corpus; see `versions.Text`.
    oldest_reader: the first version that makes the same tokens of its files.
  """

  tokenizer: tokenization.Tokenizer | None = None
  fingerprint: str = ''
  bounds: tuple[int, ...] = (0,)
  ends: tuple[int, ...] | None = ()
  document_mask: bool = False
  reader: int = _READER
  oldest_reader: int = versions.Text.FIRST

  def corrects(self, before: Corpus) -> bool:
    """Whether the reader that made `before` made wrong tokens of such files."""
    if before.reader == versions.Text.ALIASES:
      ids = [x.tokenizer and x.tokenizer.vocabulary for x in (self, before)]
      if ids[0] != ids[1]:  # Such a run resumes with `version=1`.
        return False
    return before.reader < self.oldest_reader

  def feed(
    self,
    batch_size: int,
    *,
    workers: int,
    seed: int = 0,
    by_source: bool = False,
  ) -> feeds.Feed:
    """Returns shuffled epochs in one order, of which each step takes a global batch.

    Args:
      batch_size: the number of windows per worker and step.
      workers: the number of workers. The order does not depend on it.
      seed: the seed of the order.
      by_source: whether each worker reads only its own source. If the numbers
        differ, neighbors share a source, or a worker has several.

    Raises:
      ValueError: if the corpus or a source is shorter than its batch.
    """
    checks.integer('batch_size', batch_size)
    checks.integer('workers', workers)
    checks.integer('seed', seed, at_least=0)
    count = len(self.bounds) - 1
    if by_source and count < min(workers, 2):
      raise ValueError(
        'one source per worker needs a list of files, folders or globs as path, '
        f'got only {self.client_names[0]!r}'
      )

    # Each group of workers shares an order over its sources.
    groups = min(count, workers) if by_source else 1
    edges = np.arange(groups + 1) * count // groups
    firsts = np.take(self.bounds, edges)
    sizes = np.diff(firsts).tolist()
    batches = batch_size * np.diff(np.arange(groups + 1) * workers // groups)
    for group, batch in enumerate(batches):
      if sizes[group] < batch:
        name = self.client_names[edges[group]] if by_source else 'the corpus'
        raise ValueError(
          f'{name} must fill a batch of {batch} windows of {self.inputs.shape[1]} '
          f'tokens, got {sizes[group]}: lower the batch size or sequence_length'
        )

    def indices(step: int, steps: int = 1) -> np.ndarray:
      parts = []
      for group, batch in enumerate(batches.tolist()):
        drawn = order.shuffled(
          sizes[group], int(step) * batch, steps * batch, seed=(seed, group)
        )
        parts.append(firsts[group] + drawn.reshape(steps, -1, batch_size))
      return np.concatenate(parts, axis=1)

    return feeds.Feed(indices)

  def save(self, folder: paths.PathLike) -> None:
    """Writes `corpus.json`, from which `described` restores all but the examples."""
    tokenizer = self.tokenizer
    description = {
      'outputs': self.outputs,
      'sequence_length': self.inputs.shape[1],
      'fingerprint': self.fingerprint,
      'sources': self.client_names,
      'ends': self.ends,
      'reader': self.reader,
      'oldest_reader': self.oldest_reader,
      'tokenizer': tokenizer
      and {'definition': tokenizer.definition, 'settings': tokenizer.settings},
    }
    paths.make_folder(folder)
    paths.write_text(paths.of(folder) / _DESCRIPTION, json.dumps(description))


def text(
  *,
  path: Paths = '',
  tokenizer: str = '',
  sequence_length: int = 128,
  test_fraction: float = 0.1,
  test_path: Paths = '',
  column: documents.Column = '',
  stride: int = 0,
  vocabulary: int = 0,
  document_mask: bool = False,
  revision: str = '',
  version: int | None = None,
) -> datasets.Dataset:
  """Reads text, records, chats or token files as a `Corpus`, and prints its size.

  Args:
    path: a file, folder or glob, local or `gs://...`; or a list of these, one per
      source. The default is Shakespeare's plays.
    tokenizer: a Hugging Face name, a folder, a `tokenizer.json`, a workdir's
      `corpus.json`, `'characters'`, or `'bytes'`, which is the default for text.
    sequence_length: the number of inputs per window.
    test_fraction: the fraction at the end of each source that is held out, if
      there are no test files.
    test_path: the test files, like `path`. The default is those in `path` that
      are named like `test.txt`, or else like `validation.txt`.
    column: the name of the text or the messages in a record, or those of a prompt,
      which is masked, and its completion. The default is `('prompt', 'completion')`
      if both exist, else `'text'`, `'messages'`, Alpaca's columns, or the one with chats.
    stride: the distance of training windows; 0 for `sequence_length`.
    vocabulary: the vocabulary size; 0 for that of the tokenizer or token files.
    document_mask: whether attention stays inside each document or record.
    revision: the branch, tag or commit of a tokenizer on the Hub.
    version: set by the trainer, so that a stored run keeps the reader that it began with.

  Raises:
    ValueError: a file that is damaged or too short, or ids outside the vocabulary.
    FileNotFoundError: if a path matches no file.

  >>> corpus = text(sequence_length=16)
  >>> corpus.outputs, corpus.tokenizer.decode(corpus.inputs[0])
  (257, 'In delivering my')
  """
  extras.require('lm')
  length = checks.integer('sequence_length', sequence_length)
  stride = checks.integer('stride', stride, at_least=0) or length
  vocabulary = checks.integer('vocabulary', vocabulary, at_least=0)
  if stride > length:
    raise ValueError(
      f'stride must be at most sequence_length={length}, got {stride}'
    )
  with versions.reading(version):
    versions.note_table()
    reader = versions.text_reader()
    entries, test_entries, skipped = sources.find(path, test_path)
    files = [file for entry in entries + test_entries for file in entry.files]
    remarks = sources.inspect(files, column) + sources.other_splits(entries)
  # A source without test files is tested on its end. Earlier readers took another source's.
  is_cut = not (test_path if reader >= versions.Text.SPLITS else test_entries)
  to_cut = [i for i, x in enumerate(entries) if is_cut and not x.has_tests]
  is_fraction = isinstance(test_fraction, float) and 0 < test_fraction < 1
  if to_cut and not is_fraction:
    raise ValueError(f'test_fraction must be in (0, 1), got {test_fraction!r}')

  shards = _token_files(files, document_mask)

  def encode(texts: encoding.Files) -> windows.Shard | None:
    return loaded and encoding.encode(
      texts, loaded, column, length, document_mask=document_mask
    )

  with versions.reading(version):
    loaded, outputs = _tokenizer(
      tokenizer, revision, vocabulary, files, shards, column
    )
    for file, shard in shards.items():
      token_files.check_ids(file, shard, outputs)
    train = [sources.tokens(entry, shards, encode) for entry in entries]
    test = [sources.tokens(entry, shards, encode) for entry in test_entries]
  notes = [source[0].notes for source in train + test]
  if stride != length and any(source[0].has_mask for source in train):
    raise ValueError(f'stride must be 0 with prompts or masks, got {stride}')
  for i in to_cut:
    train[i], end = _split(entries[i].name, train[i], test_fraction, length)
    test.insert(i, end)

  names = tuple(entry.name for entry in entries)
  summary = _summary(names, len(files), train, test, outputs, skipped)
  _report([summary, *remarks], notes, length, shows_record=bool(path))
  return _corpus(
    windows.Windows(train, length, stride),
    windows.Windows(test, length, length),
    outputs=outputs,
    client_names=names,
    tokenizer=loaded,
    fingerprint=_fingerprint(train, test, length, stride),
    ends=tuple(sorted({end for x in notes for end in x.ends})),
    document_mask=document_mask,
    reader=reader,
    oldest_reader=max(x.oldest_reader for x in notes),
  )


def described(folder: paths.PathLike) -> Corpus | None:
  """Returns the corpus that was saved to a folder, without examples; None if none was."""
  file = paths.of(folder) / _DESCRIPTION
  if not file.exists():
    return None
  try:
    description = _migrated(dict(json.loads(file.read_bytes())))
    empty = windows.Windows([], description['sequence_length'], 1)
    tokenizer = description['tokenizer']
    ends = description.get('ends')
    return _corpus(
      empty,
      empty,
      outputs=description['outputs'],
      client_names=tuple(description['sources']),
      tokenizer=tokenizer and tokenization.Tokenizer(**tokenizer),
      fingerprint=description['fingerprint'],
      ends=None if ends is None else tuple(ends),
      reader=int(description['reader']),
      oldest_reader=int(description['oldest_reader']),
    )
  except (ValueError, KeyError, TypeError, RecursionError) as error:
    raise ValueError(f'{file} is damaged ({error})') from None


def _migrated(description: dict[str, Any]) -> dict[str, Any]:
  """Adds the versions to a description from before 0.9.0, to which each reader added a key."""
  keys = ('ends', 'is_new', 'is_revised', 'has_speech')
  reader = 1 + sum(description.get(x) is not None for x in keys)
  has_speech = description.get('has_speech')
  oldest = versions.Text.SPEECH if has_speech else versions.Text.FIRST
  return {'reader': reader, 'oldest_reader': oldest, **description}


def load_tokenizer(name: str, revision: str = '') -> tokenization.Tokenizer:
  """Like `tokenization.load`, and takes a `corpus.json` too."""
  stored = str(name).endswith(_DESCRIPTION) and described(paths.of(name).parent)
  return (stored and stored.tokenizer) or tokenization.load(name, revision)


def _token_files(
  files: encoding.Files, document_mask: bool
) -> dict[pathlib.Path, windows.Shard]:
  """Opens those of the files that hold tokens."""
  binary = [x for x in files if documents.kind(x) == 'tokens']
  shards = {x: token_files.read(x) for x in binary}
  checks.instance('document_mask', document_mask, bool, 'True or False')
  if shards and document_mask:
    raise ValueError('document_mask must be False with token files, got True')
  return shards


def _corpus(
  train: windows.Windows, test: windows.Windows, **fields: Any
) -> Corpus:
  return Corpus(
    name='text',
    inputs=train.inputs,
    targets=train.targets,
    test_inputs=test.inputs,
    test_targets=test.targets,
    clients=train.sources,
    bounds=train.bounds,
    **fields,
  )


def _fingerprint(
  train: Sequence[windows.Source], test: Sequence[windows.Source], *sizes: int
) -> str:
  content = [
    [[(x.digest, x.dtype, x.offset, x.size) for x in source] for source in part]
    for part in (train, test)
  ]
  return cache.key_of([content, *sizes])


def _tokenizer(
  name: str,
  revision: str,
  vocabulary: int,
  files: encoding.Files,
  shards: dict[pathlib.Path, windows.Shard],
  column: documents.Column,
) -> tuple[tokenization.Tokenizer | None, int]:
  """Returns the tokenizer of all files, and the vocabulary size."""
  size, own = token_files.metadata(list(shards))
  dtypes = {shard.dtype for shard in shards.values()}
  if len(dtypes) > 1:
    raise ValueError('token files must all be uint16, or all uint32')
  if shards and not name and not own:
    return None, vocabulary or size or token_files.VOCABULARIES[dtypes.pop()]

  if name and name != 'characters':
    tokenizer = load_tokenizer(name, revision)
  elif own:
    tokenizer = own
  elif shards:
    raise ValueError("tokenizer 'characters' needs the meta.pkl of token files")
  elif name:
    tokenizer = encoding.characters(files, column)
  else:
    tokenizer = tokenization.load('bytes')

  if own and own.vocabulary != tokenizer.vocabulary:
    raise ValueError(
      f'the token files hold the characters of their meta.pkl, not tokens of {name}'
    )
  if '<u2' in dtypes and tokenizer.size > 2**16:
    raise ValueError(
      f'token files of uint16 cannot hold the {tokenizer.size:,} tokens of {name}'
    )
  if 0 < vocabulary < tokenizer.size:
    raise ValueError(
      f"vocabulary must be at least the tokenizer's {tokenizer.size}, got {vocabulary}"
    )
  return tokenizer, vocabulary or tokenizer.size


def _split(
  name: str, source: windows.Source, fraction: float, length: int
) -> tuple[windows.Source, windows.Source]:
  """Holds out the last fraction of a source."""
  size = windows.size(source)
  # The small number is for products such as 0.07 * 100, which is 7.00...01.
  cut = size - math.ceil(fraction * size - 1e-6)
  if source[0].has_mask:  # Records are packed into windows.
    cut -= cut % length
  if min(cut, size - cut) < 2:
    raise ValueError(
      f'{name} is too short: test_fraction={fraction} leaves {cut} training '
      f'and {size - cut} test tokens'
    )
  return windows.split(source, cut)


def _report(
  lines: list[str],
  notes: list[packing.Notes],
  length: int,
  *,
  shows_record: bool,
) -> None:
  """Prints some lines, what encoding has found, and the first record."""
  lines = [*lines, *packing.remarks(notes, length)]
  if shows_record and notes[0].first:
    lines.append(f'the first record, with its ⟦targets⟧: {notes[0].first}')
  for line in lines:
    readers.print_once(line)


def _summary(
  names: Sequence[str],
  files: int,
  train: Sequence[windows.Source],
  test: Sequence[windows.Source],
  outputs: int,
  skipped: Sequence[str],
) -> str:
  line = (
    f'{f"{len(names)} sources" if names[1:] else names[0]}: '
    f'{files:,} file{"s" * (files > 1)}, {sum(map(windows.size, train)):,} training '
    f'and {sum(map(windows.size, test)):,} test tokens, a vocabulary of {outputs:,}'
  )
  if any(source[0].notes.records for source in train):
    line += '; counts include masked prompts and padding'
  if skipped:
    line += f'; {len(skipped):,} more not read, such as {skipped[0]}'
  return line

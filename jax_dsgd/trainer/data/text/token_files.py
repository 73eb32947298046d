"""The token files of nanoGPT and llm.c."""

from __future__ import annotations

import pathlib
import pickle
import re
import shutil
from collections.abc import Sequence
from typing import NoReturn

import numpy as np

from jax_dsgd._internal import paths
from jax_dsgd.trainer.data.text import cache, tokenization, windows

# llm.c begins with 256 int32: magic number, version, number of tokens, zeros.
_HEADER_BYTES = 1024
_HEADERS = {(20240520, 1): '<u2', (20240801, 7): '<u4'}
# The vocabularies of GPT-2 and Llama 3
VOCABULARIES = {'<u2': 50257, '<u4': 128256}


class _PlainData(pickle.Unpickler):
  """Loads numbers, strings and containers, and so runs no code."""

  def find_class(self, module: str, name: str) -> NoReturn:
    raise pickle.UnpicklingError(f'it refers to {module}.{name}')


def is_held_out(file: pathlib.Path) -> bool:
  """Whether a file is named like `val.bin` or `fineweb_val_000000.bin`."""
  pattern = r'(.*[_.-])?(val|valid|validation|test)[\d_.-]*\.bin'
  return bool(re.fullmatch(pattern, file.name))


def metadata(
  files: Sequence[pathlib.Path],
) -> tuple[int, tokenization.Tokenizer | None]:
  """Returns the vocabulary size, or 0, and the characters of nanoGPT's `meta.pkl`."""
  places = sorted({file.parent / 'meta.pkl' for file in files}, key=str)
  found = {_read_meta(file) for file in places if file.exists()}
  if len(found) > 1:
    raise ValueError('the meta.pkl of all token files must be equal')
  size, symbols = found.pop() if found else (0, ())
  if not symbols:
    return size, None
  return size, tokenization.of_characters(symbols, eos=False)


def read(file: pathlib.Path) -> windows.Shard:
  """Returns the tokens of a file. Only a file in a bucket is copied to the cache."""
  if file.suffix.lower() == '.gz':
    raise ValueError(f'{file}: a token file must not be compressed')
  digest = cache.digest(file)

  def download(target):
    with file.open('rb') as stream:
      shutil.copyfileobj(stream, target)
    if cache.digest(file) != digest:
      raise ValueError(f'{file} changed while it was read')

  local = cache.entry(digest, download)[0] if paths.is_bucket(file) else file
  nbytes = local.stat().st_size
  head = np.fromfile(local, '<i4', _HEADER_BYTES // 4).tolist()
  magic, version, count = [*head, 0, 0, 0][:3]
  if dtype := _HEADERS.get((magic, version)):
    expected = _HEADER_BYTES + count * np.dtype(dtype).itemsize
    if nbytes != expected or count < 0:
      raise ValueError(
        f'{file} must have {expected:,} bytes for the {count:,} tokens '
        f'in its header, got {nbytes:,}'
      )
    return windows.Shard(local, dtype, _HEADER_BYTES, count, digest)

  # The magic numbers of llm.c are dates.
  if magic // 10**5 == 202 and not any(head[32:]):
    raise ValueError(
      f'{file}: magic number and version must be one of {list(_HEADERS)}, '
      f'got {(magic, version)}'
    )
  # Of so many tokens, some would have a byte that no text has.
  if re.fullmatch(rb'[\t\n\r -~]{256,}', np.int32(head).tobytes()):
    raise ValueError(
      f'{file}: its content is text, and no tokens: name it .txt'
    )
  # Read as uint16, wider ids would alternate with their upper halves.
  is_wider = len(head) >= 32 and min(head) >= 0 and max(head) < 2**18
  if nbytes % 2 or (is_wider and max(x % 2**16 for x in head) >= 16):
    raise ValueError(
      f'{file} must hold uint16 tokens, or have a header of llm.c'
    )
  return windows.Shard(local, '<u2', 0, nbytes // 2, digest)


def check_ids(
  file: pathlib.Path, shard: windows.Shard, vocabulary: int
) -> None:
  """Raises `ValueError` if a token is outside the vocabulary."""
  largest = shard.size and cache.remembered(
    ['largest id', shard.digest], lambda: int(windows.mapped(shard).max())
  )
  if largest >= vocabulary:
    raise ValueError(
      f'{file}: token ids must be below the vocabulary size {vocabulary}, '
      f'got {largest}: set the `tokenizer` that wrote the file, or `vocabulary`'
    )


def _read_meta(file: pathlib.Path) -> tuple[int, tuple[str, ...]]:
  paths.with_data(file)
  try:
    with file.open('rb') as stream:
      meta = _PlainData(stream).load()
    size = int(meta['vocab_size'])
    symbols = [meta['itos'][i] for i in range(size)] if 'itos' in meta else []
  except Exception as error:  # A damaged pickle can raise anything.
    raise ValueError(
      f'{file} must be a plain dict with vocab_size ({error!r})'
    ) from None
  are_characters = all(isinstance(x, str) and len(x) == 1 for x in symbols)
  return size, tuple(symbols) if are_characters else ()

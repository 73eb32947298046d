"""A corpus of real text that needs no download: the source files of the installed packages."""

from __future__ import annotations

import collections
import concurrent.futures
import functools
import itertools
import multiprocessing
import os
import pathlib
import re
import sysconfig
import zlib
from collections.abc import Mapping, Sequence

import numpy as np

_SUFFIXES = ('.py', '.pyx', '.h', '.hpp', '.cuh', '.md', '.rst')
# Smaller files are mostly licenses, and larger ones mostly generated tables.
_FILE_BYTES = range(1000, 150_000)
_PACKAGE_BYTES = 40e6  # the most of one package
_TEST_EVERY = 40  # files
_BYTES = 256  # The first ids spell the words outside the vocabulary.
# A word is a part of an identifier, up to three digits, some punctuation, or white space.
_WORD = re.compile(
  rb' ?_*(?:[A-Z]?[a-z]+|[A-Z]+(?![a-z]))| ?\d{1,3}| ?[^\w\s]{1,3}|\s+|_+'
)


def files(most_bytes: float) -> list[pathlib.Path]:
  """Returns files by package, so that distant parts of the corpus are different projects."""
  root = pathlib.Path(sysconfig.get_path('purelib'))

  def shuffled(file):
    return zlib.crc32(bytes(file.relative_to(root)))

  chosen, total = [], 0
  for package in sorted(x for x in root.iterdir() if x.is_dir()):
    limit = min(total + _PACKAGE_BYTES, most_bytes)
    found = (x for x in package.rglob('*') if x.suffix in _SUFFIXES)
    for file in sorted(filter(pathlib.Path.is_file, found), key=shuffled):
      size = file.stat().st_size
      if size in _FILE_BYTES and total < limit:
        chosen.append(file)
        total += size
    if total >= most_bytes:
      break
  return chosen


def encode(ids: Mapping[bytes, int], text: bytes) -> np.ndarray:
  """Returns the ids of the words of a text. A word without an id is spelled in bytes.

  >>> encode({b' mean': 256}, b'x = mean').tolist()
  [120, 32, 61, 256]
  """
  parts = ((ids[x],) if x in ids else x for x in _WORD.findall(text))
  return np.fromiter(itertools.chain.from_iterable(parts), np.uint16)


def write(folder: pathlib.Path, vocabulary: int, most_bytes: float) -> None:
  """Writes `train.bin` and `val.bin` as nanoGPT does, unless they exist. No file is in both."""
  if (folder / 'val.bin').exists():
    return
  texts = list(dict.fromkeys(x.read_bytes() for x in files(most_bytes)))
  test = texts[::_TEST_EVERY]
  del texts[::_TEST_EVERY]
  counts = collections.Counter(_WORD.findall(b''.join(texts[::20])))
  ranked = (x for x, _ in counts.most_common() if len(x) > 1)
  ids = dict(zip(ranked, range(_BYTES, vocabulary), strict=False))

  folder.mkdir(parents=True, exist_ok=True)
  for name, part in (('train.bin', texts), ('val.bin', test)):
    _encode_all(ids, part).tofile(folder / 'partial')
    (folder / 'partial').replace(folder / name)


def windows(file: pathlib.Path, length: int) -> np.ndarray:
  """Returns the tokens of a file as rows of `length` inputs and one more target."""
  tokens = np.fromfile(file, np.uint16)
  return tokens[: tokens.size - tokens.size % (length + 1)].reshape(
    -1, length + 1
  )


def _encode_all(ids: Mapping[bytes, int], texts: Sequence[bytes]) -> np.ndarray:
  """Encodes texts on all cores."""
  cores = len(os.sched_getaffinity(0))
  context = multiprocessing.get_context('fork')  # JAX has not started here.
  with concurrent.futures.ProcessPoolExecutor(cores, context) as pool:
    parts = pool.map(functools.partial(encode, ids), texts, chunksize=256)
    return np.concatenate(list(parts))

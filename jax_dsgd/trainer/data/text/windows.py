"""Windows of memory-mapped tokens, as arrays that read only the rows asked for."""

from __future__ import annotations

import bisect
import functools
import itertools
import math
import pathlib
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import numpy as np

from jax_dsgd._internal import checks
from jax_dsgd.trainer.data import datasets
from jax_dsgd.trainer.data.text import packing

# With document masking, the stored id of a document's first token has this bit.
START = 2**30


class Shard(NamedTuple):
  """Consecutive tokens in a local file.

  Attributes:
    file: the file.
    dtype: that of a token. If it is signed, `~id` stands for a masked token.
    offset: the bytes before the first token.
    size: the number of tokens.
    digest: identifies the content of the file.
    notes: what encoding has found.
  """

  file: pathlib.Path
  dtype: str
  offset: int
  size: int
  digest: str
  notes: packing.Notes = packing.Notes()

  @property
  def has_mask(self) -> bool:
    """Whether tokens may be masked."""
    return np.dtype(self.dtype).kind == 'i'


Source = Sequence[Shard]  # Read as one sequence of tokens


def size(source: Source) -> int:
  """Returns the number of tokens."""
  return sum(shard.size for shard in source)


def split(source: Source, count: int) -> tuple[Source, Source]:
  """Returns the first `count` tokens, and the rest."""
  first = []
  rest = []
  for shard in source:
    taken = min(count, shard.size)
    count -= taken
    if taken:
      first.append(shard._replace(size=taken))
    if taken < shard.size:
      offset = shard.offset + taken * np.dtype(shard.dtype).itemsize
      rest.append(shard._replace(offset=offset, size=shard.size - taken))
  return first, rest


@functools.lru_cache(64)  # Each map holds a file descriptor.
def mapped(shard: Shard) -> np.ndarray:
  """Returns the tokens of a shard, mapped read-only."""
  return np.asarray(
    np.memmap(shard.file, shard.dtype, 'r', shard.offset, (shard.size,))
  )


class LazyArray:
  """An int32 array whose rows are computed when they are indexed."""

  dtype = np.dtype(np.int32)

  def __init__(
    self, shape: tuple[int, ...], rows: Callable[[np.ndarray], np.ndarray]
  ):
    self.shape = shape
    self.ndim = len(shape)
    self.size = math.prod(shape)
    self._rows = rows

  def __len__(self) -> int:
    return self.shape[0]

  def __getitem__(self, index: Any) -> np.ndarray:
    if isinstance(index, slice):
      self._require_memory(len(range(len(self))[index]))
      index = np.arange(*index.indices(len(self)))
    if isinstance(index, tuple) or np.asarray(index).dtype.kind not in 'iu':
      raise IndexError('a corpus must be indexed by one slice or by integers')
    index = np.asarray(index, np.int64)
    if np.any((index < -len(self)) | (index >= len(self))):
      raise IndexError(f'an index is out of bounds for {len(self)} windows')
    self._require_memory(index.size)
    values = self._rows(index.ravel() % len(self)).astype(np.int32, copy=False)
    return values.reshape(index.shape + self.shape[1:])

  def __array__(self, dtype: Any = None, copy: Any = None) -> np.ndarray:
    return np.asarray(self[:], dtype)

  def __eq__(self, other: Any) -> Any:
    return self[:] == other

  def __ne__(self, other: Any) -> Any:
    return self[:] != other

  def _require_memory(self, rows: int) -> None:
    nbytes = 12 * rows * math.prod(self.shape[1:])  # With temporary copies
    checks.fits_in_memory(f'{rows:,} windows of a corpus', nbytes)


class Windows:
  """Windows that begin every `stride` tokens. The last one of each source is padded.

  Attributes:
    bounds: the first window of each source, and the number of windows.
    inputs: [windows, length], padded with 0. `~id` stands for a token with `START`.
    targets: [windows, length], the next tokens, or `datasets.MASKED`.
    sources: [windows], the source of each window.
  """

  def __init__(self, sources: Sequence[Source], length: int, stride: int):
    self._sources = sources
    self._length = length
    self._stride = stride
    self._starts = [
      [0, *itertools.accumulate(shard.size for shard in source)]
      for source in sources
    ]
    beyond_first = [max(size(source) - 1 - length, 0) for source in sources]
    counts = [1 + -(-tokens // stride) for tokens in beyond_first]
    self.bounds = (0, *itertools.accumulate(counts))
    shape = (self.bounds[-1], length)
    self.inputs: Any = LazyArray(shape, self._inputs)
    self.targets: Any = LazyArray(shape, self._targets)
    self.sources: Any = LazyArray(shape[:1], self._source_of)

  def _source_of(self, windows: np.ndarray) -> np.ndarray:
    return np.searchsorted(self.bounds, windows, side='right') - 1

  def _inputs(self, windows: np.ndarray) -> np.ndarray:
    tokens = self._read(windows, shift=0)
    ids = np.maximum(tokens, ~tokens)
    return np.where(ids < START, ids, ~(ids - START))

  def _targets(self, windows: np.ndarray) -> np.ndarray:
    tokens = self._read(windows, shift=1)
    return np.where(tokens < 0, datasets.MASKED, tokens)

  def _read(self, windows: np.ndarray, shift: int) -> np.ndarray:
    tokens = np.full((len(windows), self._length), ~0, np.int32)
    for row, window in zip(tokens, windows.tolist(), strict=True):
      source = bisect.bisect(self.bounds, window) - 1
      starts = self._starts[source]
      position = (window - self.bounds[source]) * self._stride + shift
      # A window may span shards.
      rest = row
      while rest.size and position < starts[-1]:
        shard = bisect.bisect(starts, position) - 1
        start = position - starts[shard]
        part = mapped(self._sources[source][shard])[start : start + rest.size]
        rest[: part.size] = part
        rest = rest[part.size :]
        position += part.size
    return tokens

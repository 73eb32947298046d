"""Shuffled epochs of any size in bounded memory, with access to every position."""

from __future__ import annotations

import functools

import numpy as np

# An epoch of grain's shuffle costs at least this many evaluations of its cipher,
# so smaller epochs take a table.
_TABLE = 2**16


def shuffled(
  size: int, start: int, count: int, *, seed: tuple[int, ...]
) -> np.ndarray:
  """Returns `count` entries from `start` on of consecutive permutations of `range(size)`."""
  epochs, positions = np.divmod(np.arange(start, start + count), size)
  permute = _by_table if size <= _TABLE else _by_cipher
  first_positions = np.flatnonzero(np.diff(epochs)) + 1
  parts = enumerate(np.split(positions, first_positions), start // size)
  return np.concatenate(
    [permute(part, size, (*seed, epoch)) for epoch, part in parts]
  )


def _by_table(
  positions: np.ndarray, size: int, seed: tuple[int, ...]
) -> np.ndarray:
  return _table(size, seed)[positions].astype(np.int64)


@functools.lru_cache(256)
def _table(size: int, seed: tuple[int, ...]) -> np.ndarray:
  return np.random.default_rng(seed).permutation(size).astype(np.uint16)


def _by_cipher(
  positions: np.ndarray, size: int, seed: tuple[int, ...]
) -> np.ndarray:
  import grain

  key = int(np.random.SeedSequence(seed).generate_state(1)[0])
  # grain 0.2 repeats an index if `max_index` is a power of 4. So make it odd, and
  # step over the one index that this may add.
  permute = functools.partial(
    grain.experimental.index_shuffle,
    max_index=(size - 1) | 1,
    seed=key,
    rounds=8,
  )
  indices = map(permute, positions.tolist())
  return np.array([x if x < size else permute(x) for x in indices], np.int64)

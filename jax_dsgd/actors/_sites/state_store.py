"""State on the host that travels in pieces. Equal leaves travel once."""

from __future__ import annotations

import hashlib
import math
import threading
from collections.abc import Hashable, Mapping, Sequence
from typing import NamedTuple

import numpy as np

from jax_dsgd.actors._sites import disk

Arrays = Mapping[str, np.ndarray]  # leaves by the text of their paths
Span = tuple[bytes, int, int]  # the digest of a leaf, and a range of its bytes

_ALIGNMENT = 64  # With it, JAX on CPUs takes an array without a copy.


class Entry(NamedTuple):
  """Describes a leaf."""

  digest: bytes
  shape: tuple[int, ...]
  dtype: np.dtype

  @property
  def nbytes(self) -> int:
    """The size of the leaf."""
    return math.prod(self.shape) * self.dtype.itemsize


Manifest = Mapping[str, Entry]


class StateStore:
  """Holds sets of leaves by label, for a sender or a receiver. Any thread may use it.

  A sender calls `put`, `manifest` and `read`. A receiver calls `expect`, `write`, `check`
  and `get`.
  """

  def __init__(self):
    self._unhashed: dict[Hashable, Arrays] = {}
    self._manifests: dict[Hashable, Manifest] = {}
    self._bytes: dict[Hashable, dict[bytes, np.ndarray]] = {}
    self._unchecked: dict[Hashable, set[bytes]] = {}
    self._hashing = threading.Lock()

  def put(self, label: Hashable, arrays: Arrays) -> None:
    """Keeps leaves that nobody will change. It neither copies nor reads them."""
    self._unhashed[label] = arrays

  def manifest(self, label: Hashable) -> Manifest:
    """Returns the entries of the leaves that were put, by name."""
    with self._hashing:
      if (arrays := self._unhashed.pop(label, None)) is not None:
        entries, contents = {}, {}
        for key, x in {id(x): x for x in arrays.values()}.items():
          flat = np.ravel(x).view(np.uint8)
          entries[key] = Entry(_digest(x, flat), x.shape, x.dtype)
          contents[entries[key].digest] = flat
        self._manifests[label] = {k: entries[id(x)] for k, x in arrays.items()}
        self._bytes[label] = contents
      return self._manifests[label]

  def read(self, label: Hashable, spans: Sequence[Span]) -> np.ndarray:
    """Returns one piece."""
    contents = self._bytes[label]
    return np.concatenate([contents[x][start:stop] for x, start, stop in spans])

  def expect(
    self, label: Hashable, manifest: Manifest, adds: bool = False, run: str = ''
  ) -> dict[bytes, int]:
    """Makes room for leaves, and returns the size of each that must be sent, by digest.

    Args:
      label: names the set.
      manifest: that of the sender.
      adds: whether the leaves that have arrived under this label stay, and are not sent again.
      run: the name under which this machine may have some of them on its disk.
    """
    if not adds:
      self.drop(label)
    contents = self._bytes.setdefault(label, {})
    missing = {
      x.digest: x.nbytes for x in manifest.values() if x.digest not in contents
    }
    contents |= {digest: _aligned(size) for digest, size in missing.items()}
    for x in set(manifest.values()) if run else ():
      flat = contents[x.digest]
      if disk.read_into(run, x.digest, flat) and _digest(x, flat) == x.digest:
        del missing[x.digest]
    self._unchecked[label] = set(missing)
    self._manifests[label] = manifest
    return missing

  def write(
    self, label: Hashable, spans: Sequence[Span], piece: np.ndarray
  ) -> None:
    """Stores what `read` has returned."""
    contents = self._bytes[label]
    for digest, start, stop in spans:
      contents[digest][start:stop] = piece[: stop - start]
      piece = piece[stop - start :]

  def check(self, label: Hashable) -> bool:
    """Returns whether all leaves have arrived with their digests."""
    unchecked, contents = self._unchecked[label], self._bytes[label]
    for x in set(self._manifests[label].values()):
      if x.digest in unchecked and _digest(x, contents[x.digest]) == x.digest:
        unchecked.remove(x.digest)
    return not unchecked

  def get(self, label: Hashable) -> Arrays:
    """Returns the leaves of the last `expect`, if any. Equal leaves are one object."""
    if self._unchecked.get(label):
      raise ValueError('the state has not arrived whole')
    manifest = self._manifests.get(label, {})
    arrays = {
      x.digest: self._bytes[label][x.digest].view(x.dtype).reshape(x.shape)
      for x in manifest.values()
    }
    return {name: arrays[x.digest] for name, x in manifest.items()}

  def store(self, label: Hashable, run: str, step: int, kept: int) -> str:
    """Writes leaves that were put to the disk, see `disk.write`; returns why it could not."""
    self.manifest(label)
    try:
      disk.write(run, step, self._bytes[label], kept)
    except OSError as error:
      return str(error)
    return ''

  def forget(self, run: str) -> None:
    """Removes what `store` has written."""
    disk.remove(run)

  def drop(self, label: Hashable) -> None:
    """Frees a set, if it exists."""
    sets = self._unhashed, self._manifests, self._bytes, self._unchecked
    for by_label in sets:
      by_label.pop(label, None)


def _digest(x: np.ndarray | Entry, flat: np.ndarray) -> bytes:
  hashed = hashlib.sha1(f'{x.dtype}{x.shape}'.encode(), usedforsecurity=False)
  hashed.update(flat.data)
  return hashed.digest()


def _aligned(size: int) -> np.ndarray:
  padded = np.empty(size + _ALIGNMENT, np.uint8)
  start = -padded.ctypes.data % _ALIGNMENT
  return padded[start : start + size]

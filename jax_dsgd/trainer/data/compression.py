"""Unpacks a file, whose compression shows in its first bytes."""

from __future__ import annotations

import contextlib
import io
import re
import zipfile
from collections.abc import Iterator
from typing import IO, Any

from jax_dsgd._internal import checks
from jax_dsgd.trainer import extras

# In a file's name, after the suffix of its content
SUFFIX = r'\.(?:gz|gzip|bz2|xz|zst|zstd|zip)'

_BLOCK = 2**20
# Text packs about 4 to 1, a sparse table 100 to 1, and gzip at most 1,032 to 1.
_MAX_EXPANSION = 500
_ALWAYS_UNPACKED = 2**28  # bytes, whatever their expansion
_MAX_LINE = 2**30  # A whole JSON document may be one line.


class _Borrowed(io.RawIOBase):
  """Reads a stream and leaves it open. A damaged archive raises `ValueError`."""

  def __init__(self, stream: Any, packed: Any = None):
    self._stream = stream
    self._packed = packed  # the file that `stream` unpacks
    self._size = 0

  def readable(self) -> bool:
    return True

  def readinto(self, buffer: Any) -> int:
    try:
      data = self._stream.read(len(buffer))
    except (ValueError, MemoryError):
      raise
    except Exception as error:  # Each codec has errors of its own.
      if getattr(error, 'errno', None):  # The disk has failed.
        raise
      raise ValueError(f'truncated, damaged or unreadable ({error})') from None
    self._size += len(data)
    if self._packed is not None:
      require_expansion(self._size, self._packed.tell())
    buffer[: len(data)] = data
    return len(data)


def plain_name(name: str) -> str:
  """Returns the name of a file in lower case, without the suffix of its compression."""
  return re.sub(f'{SUFFIX}$', '', name.lower())


def unpacked(stream: Any) -> io.BufferedReader:
  """Returns the content of a file from its start. Closing that leaves the file open.

  It reads gzip, bzip2, xz, Zstandard, and a ZIP archive of one file.
  """
  extras.require_module('xopen', 'experiments')
  import xopen

  stream.seek(0)
  # A stream without a name makes xopen go by the content.
  nameless: Any = io.BufferedReader(_Borrowed(stream), 2**16)
  if nameless.peek(4).startswith(b'PK\x03\x04'):
    content = _only_member(stream)
  else:
    content = xopen.xopen(nameless, 'rb', threads=0)
  return io.BufferedReader(_Borrowed(content, stream), 2**16)


def require_expansion(size: int, packed_size: int) -> None:
  """Raises `ValueError` if some bytes unpack to far more than real data do."""
  if size > max(_ALWAYS_UNPACKED, _MAX_EXPANSION * packed_size):
    raise ValueError(
      f'it expands more than {_MAX_EXPANSION} times: if that is right, store it uncompressed'
    )


def parquet_batches(file: Any, names: list[str], nbytes: int) -> Iterator[Any]:
  """Yields some columns of a `ParquetFile` of `nbytes`, within the limit of expansion."""
  groups = map(file.metadata.row_group, range(file.num_row_groups))
  require_expansion(sum(x.total_byte_size for x in groups), nbytes)
  size = 0  # The metadata count a repeated value only once.
  for batch in file.iter_batches(256, columns=names, use_threads=False):
    size += sum(getattr(x, 'indices', x).nbytes for x in batch.columns)
    require_expansion(size, nbytes)
    yield batch


def require_line(what: str, length: int) -> None:
  """Raises `ValueError` for a line or record that is too long to parse."""
  if length > _MAX_LINE:
    raise ValueError(f'{what} must have at most {_MAX_LINE:,} characters')
  checks.fits_in_memory(what, 6 * length)


def probe(stream: IO[bytes]) -> None:
  """Unpacks the start of a file, so that `require_expansion` raises before any slow parsing."""
  with unpacked(stream) as content:
    while content.read1() and stream.tell() < _BLOCK:
      pass


def require_fit(stream: IO[bytes], what: str, copies: int) -> None:
  """Raises `ValueError` unless so many copies of the unpacked content fit in memory."""
  size = line = 0
  with unpacked(stream) as content:
    while block := content.read(_BLOCK):
      size += len(block)
      checks.fits_in_memory(what, copies * size)
      line = 0 if b'\n' in block or b'\r' in block else line + len(block)
      require_line('a line', line)


def whole(stream: IO[bytes], what: str, copies: int) -> bytes:
  """Returns the unpacked content, after `require_fit`."""
  require_fit(stream, what, copies)
  return unpacked(stream).read()


def _only_member(stream: Any) -> Any:
  """Opens the only file of a ZIP archive; any other archive stays as it is."""
  with contextlib.suppress(zipfile.BadZipFile, RuntimeError):
    archive = zipfile.ZipFile(stream)
    names = [x for x in archive.namelist() if not re.search('^__MACOSX/|/$', x)]
    if len(names) == 1:
      return archive.open(names[0])
  stream.seek(0)
  return stream

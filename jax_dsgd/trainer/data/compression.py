"""Unpacks a file, whose compression shows in its first bytes."""

from __future__ import annotations

import contextlib
import io
import re
import zipfile
from typing import IO, Any

from jax_dsgd._internal import checks
from jax_dsgd.trainer import extras

# In a file's name, after the suffix of its content
SUFFIX = r'\.(?:gz|gzip|bz2|xz|zst|zstd|zip)'

_BLOCK = 2**24


class _Borrowed(io.RawIOBase):
  """Reads a stream and leaves it open. A damaged archive raises `ValueError`."""

  def __init__(self, stream: Any):
    self._stream = stream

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
  return io.BufferedReader(_Borrowed(content), 2**16)


def require_fit(stream: IO[bytes], what: str, copies: int) -> None:
  """Raises `ValueError` unless so many copies of the unpacked content fit in memory."""
  size = 0
  with unpacked(stream) as content:
    while block := content.read(_BLOCK):
      size += len(block)
      checks.fits_in_memory(what, copies * size)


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

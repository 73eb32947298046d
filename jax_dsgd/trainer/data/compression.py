"""Unpacks a file, whose compression shows in its first bytes."""

from __future__ import annotations

import bz2
import contextlib
import gzip
import io
import lzma
import re
import zipfile
import zlib
from typing import IO, Any

from jax_dsgd._internal import checks
from jax_dsgd.trainer import extras

# In a file's name, after the suffix of its content
SUFFIX = r'\.(?:gz|gzip|bz2|xz|zst|zstd|zip)'
# What a damaged archive raises, besides `OSError`
ERRORS = (EOFError, zlib.error, lzma.LZMAError, zipfile.BadZipFile)

_BLOCK = 2**24


class _Borrowed(io.RawIOBase):
  """Reads a stream, and leaves it open."""

  def __init__(self, stream: Any):
    self._stream = stream

  def readable(self) -> bool:
    return True

  def readinto(self, buffer: Any) -> int:
    data = self._stream.read(len(buffer))
    buffer[: len(data)] = data
    return len(data)


def plain_name(name: str) -> str:
  """Returns the name of a file in lower case, without the suffix of its compression."""
  return re.sub(f'{SUFFIX}$', '', name.lower())


def unpacked(stream: Any) -> io.BufferedReader:
  """Returns the content of a file from its start. Closing that leaves the file open.

  It reads gzip, bzip2, xz, Zstandard, and a ZIP archive of one file.
  """
  stream.seek(0)
  start = stream.read(10)
  stream.seek(0)
  content = stream
  if start.startswith(b'\x1f\x8b'):
    content = gzip.GzipFile(fileobj=stream, mode='rb')
  elif re.match(rb'BZh\d1AY', start):
    content = bz2.BZ2File(stream)
  elif start.startswith(b'\xfd7zXZ'):
    content = lzma.LZMAFile(stream)
  elif start.startswith(b'\x28\xb5\x2f\xfd'):
    extras.require_module('pyarrow', 'lm')
    import pyarrow

    content = pyarrow.CompressedInputStream(_Borrowed(stream), 'zstd')
  elif start.startswith(b'PK\x03\x04'):
    content = _only_member(stream)
  return io.BufferedReader(_Borrowed(content), 2**16)


def require_fit(stream: IO[bytes], what: str, copies: int) -> None:
  """Raises `ValueError` unless so many copies of the unpacked content fit in memory."""
  size = 0
  with unpacked(stream) as content:
    while block := content.read(_BLOCK):
      size += len(block)
      checks.fits_in_memory(what, copies * size)


def whole(stream: IO[bytes], what: str, copies: int) -> bytes:
  """Returns the unpacked content, after `require_fit`; a damaged archive raises `ValueError`."""
  try:
    require_fit(stream, what, copies)
    return unpacked(stream).read()
  except (*ERRORS, OSError) as error:
    if getattr(
      error, 'errno', None
    ):  # The disk has failed, and not the archive.
      raise
    raise ValueError(f'truncated or damaged archive ({error})') from None


def _only_member(stream: Any) -> Any:
  """Opens the only file of a ZIP archive; any other archive stays as it is."""
  with contextlib.suppress(zipfile.BadZipFile, RuntimeError):
    archive = zipfile.ZipFile(stream)
    names = [x for x in archive.namelist() if not re.search('^__MACOSX/|/$', x)]
    if len(names) == 1:
      return archive.open(names[0])
  stream.seek(0)
  return stream

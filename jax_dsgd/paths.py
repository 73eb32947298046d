"""Internal: files in local folders, on mounts, and in buckets."""

from __future__ import annotations

import contextlib
import io
import os
import pathlib
import re
from collections.abc import Iterator
from typing import IO, Any

PathLike = str | os.PathLike[str]


def of(path: PathLike) -> pathlib.Path:
  """Returns a local path, or for `gs://...` an `etils.epath.Path`, which has the same methods.

  Raises:
    ValueError: another scheme, which would otherwise become a local folder; or
      the extra `gcs` is missing.

  >>> of('hdfs://host/run')
  Traceback (most recent call last):
  ValueError: a path must be local or begin with gs://, got 'hdfs://host/run': mount other storage
  """
  text = os.fspath(path)
  # `pathlib` and `os.path` turn `://` into `:/`.
  if not re.match(r'[a-zA-Z][\w+.-]+:/', text):
    return pathlib.Path(text)
  if not is_bucket(text):
    raise ValueError(
      f'a path must be local or begin with gs://, got {text!r}: mount other storage'
    )

  import fsspec
  from etils import epath

  try:
    fsspec.get_filesystem_class('gcs')
  except ImportError as error:
    raise ValueError(
      f"{text} needs gcsfs: pip install 'jax-dsgd[gcs]'"
    ) from error
  remote: Any = epath.Path(text)
  return remote


def is_bucket(path: PathLike) -> bool:
  """Whether a path is the URL of an object store, which cannot append, lock or rename."""
  return os.fspath(path).startswith('gs://')


def absolute(path: PathLike) -> pathlib.Path:
  """Returns `of(path)`, independent of the current folder."""
  checked = of(path)
  return checked if is_bucket(path) else pathlib.Path(os.path.abspath(checked))


@contextlib.contextmanager
def replacing(path: PathLike) -> Iterator[IO[bytes]]:
  """Yields a buffer that replaces a file at the end: readers see all of it or nothing."""
  target = of(path)
  buffer = io.BytesIO()
  yield buffer
  if is_bucket(target):  # An object appears only when it is complete.
    target.write_bytes(buffer.getvalue())
  else:
    partial = target.with_name(f'{target.name}.new')
    partial.write_bytes(buffer.getvalue())
    partial.replace(target)


def write_text(path: PathLike, text: str) -> None:
  """Writes a file completely or not at all."""
  with replacing(path) as file:
    file.write(text.encode())

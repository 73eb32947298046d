"""A local cache whose entries are complete or absent, shared by concurrent processes."""

from __future__ import annotations

import hashlib
import json
import os
import pathlib
import time
import uuid
from collections.abc import Callable
from typing import IO, Any

from jax_dsgd import paths

_VERSION = 1  # Raise it when the same key would get other content.
_LARGE = 2**24  # Bytes from which a local file is not read at every start
_SETTLED = 3  # Seconds after which another write gets another time stamp


def key_of(value: Any) -> str:
  """Returns the SHA-256 of a JSON value."""
  return hashlib.sha256(json.dumps(value, sort_keys=True).encode()).hexdigest()


def entry(
  key: Any, write: Callable[[IO[bytes]], Any]
) -> tuple[pathlib.Path, Any]:
  """Returns the file that `write` filled and the JSON value that it returned.

  One process calls `write`, if the key is new, and the others wait for it.
  """
  import filelock

  home = os.environ.get('XDG_CACHE_HOME') or '~/.cache'
  root = os.environ.get('JAX_DSGD_CACHE') or f'{home}/jax_dsgd/tokens'
  if '://' in root:
    raise ValueError(f'JAX_DSGD_CACHE must be a local folder, got {root!r}')
  folder = paths.absolute(os.path.expanduser(root)) / key_of([_VERSION, key])
  if found := _complete(folder):
    return found

  partial = folder / f'{uuid.uuid4().hex}.partial'
  try:
    folder.mkdir(parents=True, exist_ok=True)
    with filelock.FileLock(folder / 'lock'):
      if found := _complete(folder):
        return found
      for abandoned in folder.glob('*.partial'):
        abandoned.unlink()
      try:
        with partial.open('wb') as stream:
          record = {'value': write(stream), 'bytes': stream.tell()}
          stream.flush()
          os.fsync(stream.fileno())
        partial.replace(folder / 'data')
      finally:
        partial.unlink(missing_ok=True)
      paths.write_text(folder / 'entry.json', json.dumps(record))
  except OSError as error:
    raise ValueError(
      f'cannot fill the cache {folder.parent}, which JAX_DSGD_CACHE sets: {error}'
    ) from None
  return folder / 'data', record['value']


def remembered(key: Any, compute: Callable[[], Any]) -> Any:
  """Returns a JSON value, which is computed once per key."""
  return entry(key, lambda stream: compute())[1]


def digest(file: pathlib.Path) -> str:
  """Returns the SHA-256 of a file. A large one is read again only after a write."""

  def compute():
    sha = hashlib.sha256()
    with file.open('rb') as stream:
      while block := stream.read(2**20):
        sha.update(block)
    return sha.hexdigest()

  stamp = _stamp(file)
  return remembered([str(file), stamp], compute) if stamp else compute()


def _stamp(file: pathlib.Path) -> Any:
  """Returns what every write to a file changes, or None if it is to be read."""
  if paths.is_bucket(file):
    return paths.generation(file)
  if not file.is_file():
    raise ValueError(
      f'{file} must be a regular file, not a pipe or broken link'
    )
  # Programs can set mtime back, but not the ctime of POSIX.
  stat = file.stat()
  is_recent = time.time() - stat.st_ctime < _SETTLED
  if stat.st_size < _LARGE or is_recent or os.name != 'posix':
    return None
  return [stat.st_ino, stat.st_size, stat.st_mtime_ns, stat.st_ctime_ns]


def _complete(folder: pathlib.Path) -> tuple[pathlib.Path, Any] | None:
  try:
    record = json.loads((folder / 'entry.json').read_bytes())
    size = (folder / 'data').stat().st_size
  except (OSError, ValueError):
    return None
  return (folder / 'data', record['value']) if size == record['bytes'] else None

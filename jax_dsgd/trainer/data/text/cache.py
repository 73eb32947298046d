"""A cache whose entries are complete or absent, shared by processes and hosts.

Its lock only saves work, since it may not reach other hosts. Each writer has a file
of its own, and `entry.json` names a complete one. No such file is ever replaced:
on NFS that would end the processes of other hosts that have mapped it.
"""

from __future__ import annotations

import contextlib
import fcntl
import hashlib
import json
import os
import pathlib
import socket
import time
import uuid
from collections.abc import Callable
from typing import IO, Any

from jax_dsgd._internal import paths

_VERSION = 1  # Raise it when the same key would get other content.
_LARGE = 2**24  # Bytes from which a local file is not read at every start
_SETTLED = 3  # Seconds after which another write gets another time stamp
_ABANDONED = (
  7 * 86400
)  # Seconds after which no host still writes a partial file
_BOOT_ID = pathlib.Path('/proc/sys/kernel/random/boot_id')


def key_of(value: Any) -> str:
  """Returns the SHA-256 of a JSON value."""
  return hashlib.sha256(json.dumps(value, sort_keys=True).encode()).hexdigest()


def entry(
  key: Any, write: Callable[[IO[bytes]], Any]
) -> tuple[pathlib.Path, Any]:
  """Returns the file that `write` filled and the JSON value that it returned.

  If the key is new, one of the processes that see each other's locks calls `write`,
  and the others wait for it.
  """
  home = os.environ.get('XDG_CACHE_HOME') or '~/.cache'
  root = os.environ.get('JAX_DSGD_CACHE') or f'{home}/jax_dsgd/tokens'
  if '://' in root:
    raise ValueError(f'JAX_DSGD_CACHE must be a local folder, got {root!r}')
  folder = paths.absolute(os.path.expanduser(root)) / key_of([_VERSION, key])
  if found := _complete(folder):
    return found

  try:
    folder.mkdir(parents=True, exist_ok=True)
    with (folder / 'lock').open('ab') as lock:
      host = _lock(lock)
      if found := _complete(folder):
        return found
      _remove_abandoned(folder, host)
      return _fill(folder, host, write)
  except OSError as error:
    raise ValueError(
      f'cannot fill the cache {folder.parent}, which JAX_DSGD_CACHE sets: {error}'
    ) from None


def remembered(key: Any, compute: Callable[[], Any]) -> Any:
  """Returns a JSON value, which is computed once per key."""
  return entry(key, lambda stream: compute())[1]


def digest(file: pathlib.Path) -> str:
  """Returns the SHA-256 of a file. A large one is read again only after a write."""

  def compute():
    with file.open('rb') as stream:
      return hashlib.file_digest(stream, 'sha256').hexdigest()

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


def _lock(file: IO[bytes]) -> str:
  """Waits for a lock, and returns a name that only those who see it have."""
  try:
    fcntl.flock(file, fcntl.LOCK_EX)
  except OSError:  # The mount has no locks.
    return uuid.uuid4().hex
  # Hosts may have equal names, and each mount of gcsfuse has its own locks.
  kernel = _BOOT_ID.read_text() if _BOOT_ID.exists() else socket.gethostname()
  return key_of([kernel, os.fstat(file.fileno()).st_dev])[:16]


def _remove_abandoned(folder: pathlib.Path, host: str) -> None:
  """Removes what killed writers left. Those of other hosts may be alive."""
  for file in folder.glob('*.partial'):
    with contextlib.suppress(OSError):
      is_old = time.time() - file.stat().st_mtime > _ABANDONED
      if is_old or file.name.startswith(f'{host}-'):
        file.unlink()


def _fill(
  folder: pathlib.Path, host: str, write: Callable[[IO[bytes]], Any]
) -> tuple[pathlib.Path, Any]:
  """Writes an entry. If another host finishes first, its entry is used."""
  partial = folder / f'{host}-{uuid.uuid4().hex}.partial'
  try:
    with partial.open('wb') as stream:
      record = {'value': write(stream), 'bytes': stream.tell()}
      stream.flush()
      os.fsync(stream.fileno())
    if found := _complete(folder):
      return found
    file = partial.replace(partial.with_suffix('.data'))
  finally:
    partial.unlink(missing_ok=True)
  paths.write_text(
    folder / 'entry.json', json.dumps(record | {'file': file.name})
  )
  return file, record['value']


def _complete(folder: pathlib.Path) -> tuple[pathlib.Path, Any] | None:
  try:
    record = dict(json.loads((folder / 'entry.json').read_bytes()))
    file = folder / record.get('file', 'data')  # Release 0.2 had one name.
    is_whole = file.stat().st_size == record['bytes']
    return (file, record['value']) if is_whole else None
  except (OSError, ValueError, TypeError, KeyError, RecursionError):
    return None

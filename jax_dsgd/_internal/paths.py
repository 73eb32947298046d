"""Internal: files in local folders, on mounts, and in buckets."""

from __future__ import annotations

import contextlib
import errno
import functools
import io
import itertools
import os
import pathlib
import re
import secrets
from collections.abc import Iterator
from typing import IO, Any

PathLike = str | os.PathLike[str]
_MOUNTS = pathlib.Path('/proc/self/mounts')
# Orbax's glob takes brackets for a pattern. The rest fails in etils or TensorStore.
_NOT_FOR_ORBAX = r'\[[^/]+\]|\*\*|\\|[\ud800-\udfff]|\.__lock/|(?<=.)gs:/'


def of(path: PathLike) -> pathlib.Path:
  """Returns a local path, or for `gs://...` an `etils.epath.Path`, which has the same methods.

  A path in a bucket sees the writes of other processes at once, and opens `io` streams.

  Raises:
    ValueError: another scheme, which would otherwise become a local folder; or
      gcsfs is missing.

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

  try:
    fsspec.get_filesystem_class('gcs')
  except ImportError as error:
    raise ValueError(f'{text} needs gcsfs: pip install gcsfs') from error
  return _bucket_path_class()(text)


def for_orbax(path: PathLike) -> Any:
  """Returns a plain `epath.Path`, for which etils chooses TensorFlow or gcsfs.

  Orbax also builds paths from strings, so only this keeps it to one client.
  """
  from etils import epath

  if is_bucket(path):
    _bucket_client()  # Turns off the listing cache.
  return epath.Path(os.fspath(path))


def require_storable(folder: PathLike) -> None:
  """Raises `ValueError` if the path of a folder keeps Orbax from saving in it."""
  if found := re.search(_NOT_FOR_ORBAX, text := f'{absolute(folder)}/'):
    raise ValueError(
      f'Orbax cannot save in a path that contains {found[0]!r}, got {text!r}: rename that folder'
    )


def with_data(file: pathlib.Path) -> pathlib.Path:
  """Returns a file; raises `ValueError` if Git LFS has left a pointer in its place."""
  if file.is_file():  # A pipe could be read only once.
    with file.open('rb') as stream:
      if stream.read(32).startswith(b'version https://git-lfs'):
        raise ValueError(f'{file} is a pointer of Git LFS: run `git lfs pull`')
  return file


def is_bucket(path: PathLike) -> bool:
  """Whether a path is the URL of an object store, which cannot append, lock or rename."""
  return os.fspath(path).startswith('gs://')


def absolute(path: PathLike) -> pathlib.Path:
  """Returns `of(path)`, independent of the current folder."""
  checked = of(path)
  return checked if is_bucket(path) else pathlib.Path(os.path.abspath(checked))


@contextlib.contextmanager
def replacing(path: PathLike) -> Iterator[IO[bytes]]:
  """Yields a buffer that replaces a file at the end: readers see all of it or nothing.

  It needs no lock. Of concurrent writers, the last one wins.
  """
  target = of(path)
  buffer = io.BytesIO()
  yield buffer
  if is_bucket(target):  # An object appears only when it is complete.
    target.write_bytes(buffer.getvalue())
    return
  partial = target.with_name(f'.{secrets.token_hex(8)}.new')
  try:
    partial.write_bytes(buffer.getvalue())
    partial.replace(target)
  except OSError as error:
    raise OSError(error.errno, error.strerror, str(target)) from None
  finally:
    with contextlib.suppress(OSError):
      partial.unlink()


def write_text(path: PathLike, text: str) -> None:
  """Writes a file completely or not at all."""
  with replacing(path) as file:
    file.write(text.encode())


def keep_copy(path: PathLike) -> pathlib.Path:
  """Copies `NAME.SUFFIX` to the first free `NAME.old1.SUFFIX` and so on, and returns that."""
  file = of(path)
  names = (f'{file.stem}.old{k}{file.suffix}' for k in itertools.count(1))
  taken = {name.lower() for name in entries(file.parent)}
  copy = file.parent / next(x for x in names if x.lower() not in taken)
  with replacing(copy) as buffer:
    buffer.write(file.read_bytes())
  return copy


def is_object_store(path: PathLike) -> bool:
  """Whether a path is in a bucket, or on a FUSE mount such as that of gcsfuse."""
  if is_bucket(path):
    return True
  if not _MOUNTS.exists():
    return False
  lines = map(str.split, _MOUNTS.read_text(errors='replace').splitlines())
  kinds = {point.replace(r'\040', ' '): kind for _, point, kind, *_ in lines}
  real = pathlib.Path(path).resolve()
  points = (str(x) for x in (real, *real.parents) if str(x) in kinds)
  return kinds.get(next(points, ''), '').partition('.')[0] == 'fuse'


def entries(folder: PathLike) -> dict[str, bool]:
  """Returns the names in a folder, and whether each is a folder; none if it does not exist.

  Unlike `glob` and `exists`, it raises if the folder cannot be read.
  """
  try:
    if not is_bucket(folder):
      with os.scandir(folder) as found:
        return {entry.name: entry.is_dir() for entry in found}
    prefix = f'{of(folder)}/'.removeprefix('gs://')
    with _os_errors(folder):
      listed = _bucket_client().ls(prefix.rstrip('/'), detail=True)
  except (FileNotFoundError, NotADirectoryError):
    return {}
  # A listing may include a placeholder of the folder itself.
  kinds = {x['name'][len(prefix) :].strip('/'): x['type'] for x in listed}
  return {name: kind == 'directory' for name, kind in kinds.items() if name}


def files(folder: pathlib.Path) -> Iterator[str]:
  """Yields the relative paths of all files below a folder."""
  for name, is_folder in sorted(entries(folder).items()):
    if is_folder:
      yield from (f'{name}/{inner}' for inner in files(folder / name))
    else:
      yield name


def listed_checksums(folder: pathlib.Path) -> dict[str, str]:
  """Returns the CRC32C, in Base64, of each of `files(folder)` for which a bucket lists one."""
  if not is_bucket(folder):
    return {}
  prefix = f'{folder}/'.removeprefix('gs://')
  with _os_errors(folder):
    found = _bucket_client().find(prefix, detail=True).items()
  # TensorFlow marks a folder with an empty object, which is no file.
  found = [(k, x) for k, x in found if 'crc32c' in x and not k.endswith('/')]
  return {k[len(prefix) :]: x['crc32c'] for k, x in found}


def move_file(source: pathlib.Path, target: pathlib.Path) -> None:
  """Moves one file; in a bucket by a copy on the server."""
  if is_bucket(source):
    with _os_errors(source):
      _bucket_client().cp_file(str(source), str(target))
      _bucket_client().rm_file(str(source))
  else:
    os.renames(source, target)


def move_folder(
  source: pathlib.Path, target: pathlib.Path, last: str = ''
) -> None:
  """Moves a folder. An object store moves it file by file, and the file `last` at the end."""
  make_folder(target.parent)
  if not is_object_store(source):
    source.rename(target)
    return
  for name in sorted(files(source), key=lambda name: name == last):
    move_file(source / name, target / name)
  # Only empty folders are left, or the objects with which TensorFlow marks them.
  for_orbax(source).rmtree(missing_ok=True)


def make_folder(path: PathLike) -> None:
  """Creates a folder with its parents. A bucket needs none."""
  if not is_bucket(of(path)):
    os.makedirs(path, exist_ok=True)


def generation(file: PathLike) -> str | None:
  """Returns the version of an object in a bucket, which every write changes."""
  with _os_errors(file):
    return _bucket_client().info(os.fspath(file)).get('generation')


def _bucket_client() -> Any:
  """Returns the gcsfs client that etils, and so Orbax, uses, without its listing cache."""
  from etils.epath import backend

  client = backend.fsspec_backend.fs('gs://')
  # Listings never expire, and gcsfs answers from them that a new object is missing.
  client.dircache.use_listings_cache = False
  client.dircache.clear()
  return client


@functools.cache
def _bucket_path_class() -> type:
  """Returns the class of paths in buckets. Only they need etils."""
  from etils.epath import backend, gpath

  class BucketPath(gpath.PosixGPath):
    """Uses gcsfs even if TensorFlow, whose files are no `io` streams, is installed."""

    @property
    def _backend(self) -> Any:
      _bucket_client()  # Turns off the listing cache.
      return backend.fsspec_backend

    def exists(self) -> bool:
      with _os_errors(self):
        return super().exists()

    def is_dir(self) -> bool:
      with _os_errors(self):
        return super().is_dir()

    def open(self, *args: Any, **kwargs: Any) -> Any:
      with _os_errors(self):
        return super().open(*args, **kwargs)

    def write_bytes(self, data: bytes) -> int:
      with _os_errors(self):
        return super().write_bytes(data)

    def __reduce__(self) -> Any:
      return of, (str(self),)

  return BucketPath


@contextlib.contextmanager
def _os_errors(path: PathLike) -> Iterator[None]:
  """Turns the `HttpError` of gcsfs, such as 401 or 503, into an `OSError`."""
  try:
    yield
  except Exception as error:
    status = getattr(error, 'code', None)
    if isinstance(error, OSError) or not isinstance(status, int):
      raise
    if status == 401:
      reason = (
        'no valid credentials; run `gcloud auth application-default login`'
      )
      raise OSError(errno.EACCES, reason, os.fspath(path)) from error
    reason = f'Cloud Storage answered HTTP {status}'
    raise OSError(errno.EIO, reason, os.fspath(path)) from error

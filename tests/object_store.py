"""Stand-ins for Cloud Storage and its clients, in a local folder.

They follow the sources of gcsfs 2026.12, TensorFlow 2.21 and Orbax 0.12.13, for a
bucket with a flat namespace and a caller with the role `storage.objectAdmin`.
"""

import base64
import hashlib
import os
import pathlib
import shutil
import types
import uuid

import fsspec
import google_crc32c
from etils.epath import backend, gpath

_MARKER = '.marker'  # The file that stands for the object `folder/`


class HttpError(Exception):
  """What gcsfs raises for statuses such as 401 and 503. It is no `OSError`."""

  def __init__(self, code):
    super().__init__(f'the server refused, {code}')
    self.code = code


def local(path):
  """Returns the file of an object. Writing it is a write by another process."""
  return ObjectStore.root / os.fspath(path).removeprefix('gs://')


def put(path, content):
  """Writes an object, which appears all at once."""
  upload = ObjectStore.root / uuid.uuid4().hex
  upload.write_bytes(content)
  local(path).parent.mkdir(parents=True, exist_ok=True)
  upload.replace(local(path))


def _exists(file):
  return file.is_file() or any(x.is_file() for x in file.rglob('*'))


def _details(name):
  file = local(name)
  if not file.is_file():
    return {
      'name': name.removesuffix(f'/{_MARKER}'),
      'type': 'directory',
      'size': 0,
    }
  content = file.read_bytes()
  generation = hashlib.sha1(content).hexdigest()
  crc = google_crc32c.value(content).to_bytes(4, 'big')
  return {
    'name': name,
    'type': 'file',
    'size': len(content),
    'generation': generation,
    'crc32c': base64.b64encode(crc).decode(),
  }


class _Object(fsspec.spec.AbstractBufferedFile):
  """A written object appears when it is closed."""

  def _fetch_range(self, start, end):
    with local(self.path).open('rb') as file:
      file.seek(start)
      return file.read(end - start)

  def _upload_chunk(self, final=False):
    if final:
      put(self.path, self.buffer.getvalue())
      self.fs.invalidate_cache(self.path)
    return final


class ObjectStore(fsspec.AbstractFileSystem):
  """gcsfs: no folders, appends or renames. Only its own writes expire its listings."""

  protocol = ('gs', 'gcs')
  root: pathlib.Path
  status = None  # With which the server answers all requests

  def _request(self):
    if self.status:
      raise HttpError(self.status)

  def info(self, path, **options):
    name = self._strip_protocol(path)
    # A cached listing of the grandparent also answers that it is missing.
    if name.count('/') > 1:
      self._ls_from_cache(self._parent(name))
    if '/' in name and (cached := self._ls_from_cache(name)):
      itself = (x for x in cached if x['name'] == name)
      return next(itself, {'name': name, 'type': 'directory', 'size': 0})
    self._request()
    # The role cannot read a bucket's metadata, so an empty one seems missing.
    if not _exists(local(name)):
      raise FileNotFoundError(path)
    return _details(name)

  def exists(self, path, **options):
    try:
      return bool(self.info(path))
    except FileNotFoundError:
      return False

  def ls(self, path, detail=True, **options):
    name = self._strip_protocol(path)
    found = self.dircache.get(name)
    if found is None:
      is_folder = '/' not in name or self.info(name)['type'] == 'directory'
      found = self._list(name) if is_folder else [self.info(name)]
    return found if detail else [x['name'] for x in found]

  def _list(self, name):
    self._request()
    found = [
      _details(name if x.name == _MARKER else f'{name}/{x.name}')
      for x in sorted(local(name).iterdir())
      if _exists(x)
    ]
    self.dircache[name] = found
    return found

  def find(self, path, maxdepth=None, withdirs=False, detail=False, **options):
    """Lists objects by their prefix, with those that mark folders."""
    found = super().find(path, maxdepth, withdirs, detail=True, **options)
    for marker in sorted(local(self._strip_protocol(path)).rglob(_MARKER)):
      details = _details(str(marker.relative_to(self.root)))
      name = details['name'].removesuffix(_MARKER)
      found[name] = details | {'name': name}
    return found if detail else sorted(found)

  def invalidate_cache(self, path=None):
    name = self._strip_protocol(path or '')
    for listed in list(self.dircache):
      if not name or f'{name}/'.startswith(f'{listed}/'):
        self.dircache.pop(listed, None)

  def makedirs(self, path, exist_ok=False):
    name = self._strip_protocol(path).partition('/')[0]
    if not self.exists(name):
      raise FileNotFoundError(f'no bucket {name}')

  def _open(self, path, mode='rb', **options):
    assert mode in ('rb', 'wb'), 'objects cannot be appended to'
    self._request()
    return _Object(self, path, mode)

  def cp_file(self, source, target, **options):
    self.pipe_file(target, self.cat_file(source))

  def rm_file(self, path):
    if not local(path).is_dir():
      local(path).unlink()
    self.invalidate_cache(path)

  def mv(self, *paths, **options):
    raise AssertionError('objects cannot be renamed')


class _NotFoundError(Exception):
  """TensorFlow's errors are no `OSError`s."""


class _GFile:
  """TensorFlow's file: no `io` stream, opened by its first read, and `seek` returns None."""

  def __init__(self, path, mode):
    self._path = path
    self._mode = mode
    self._position = 0
    self._written = b''

  def _content(self):
    if not local(self._path).is_file():
      raise _NotFoundError(self._path)
    return local(self._path).read_bytes()

  def read(self, n=-1):
    data = self._content()[self._position :][: None if n == -1 else n]
    self._position += len(data)
    return data if 'b' in self._mode else data.decode()

  def write(self, data):
    self._written += data.encode() if isinstance(data, str) else data

  def seek(self, offset, whence=0):
    self._position = offset + (0, self._position, len(self._content()))[whence]

  def tell(self):
    return self._position

  def seekable(self):
    return True

  def __enter__(self):
    return self

  def __exit__(self, *exception):
    if 'w' in self._mode:
      put(self._path, self._written)


class _GFileModule:
  """`tf.io.gfile`, which caches no listings, and marks folders with objects."""

  GFile = _GFile

  def exists(self, path):
    return _exists(local(path))

  def isdir(self, path):
    return self.exists(path) and local(path).is_dir()

  def listdir(self, path):
    found = (x for x in local(path).glob('*') if x.name != _MARKER)
    return [x.name + '/' * x.is_dir() for x in found if _exists(x)]

  def glob(self, pattern):
    root = ObjectStore.root
    found = root.glob(pattern.removeprefix('gs://'))
    return [f'gs://{x.relative_to(root)}' for x in found if x.name != _MARKER]

  def mkdir(self, path):
    put(f'{path}/{_MARKER}', b'')

  makedirs = mkdir

  def remove(self, path):
    if not local(path).is_file():
      raise _NotFoundError(path)
    local(path).unlink()

  def rmtree(self, path):
    if not self.exists(path):
      raise _NotFoundError(path)
    shutil.rmtree(local(path))

  def stat(self, path):
    stat = local(path).stat()
    return types.SimpleNamespace(
      is_directory=self.isdir(path),
      length=stat.st_size,
      mtime_nsec=stat.st_mtime_ns,
    )


def install(monkeypatch, root):
  """Replaces every client that the library, etils and Orbax would start."""
  from orbax.checkpoint._src.path import gcs_utils

  (root / 'bucket').mkdir()
  monkeypatch.setattr(ObjectStore, 'root', root, raising=False)
  for scheme in ObjectStore.protocol:
    fsspec.register_implementation(scheme, ObjectStore, clobber=True)
  # As in a new process, etils has no client yet.
  ObjectStore.clear_instance_cache()
  backend.fsspec_backend._get_filesystem.cache_clear()
  monkeypatch.setattr(gpath, '_is_tf_installed', lambda: False)
  monkeypatch.setattr(gpath, '_is_zonal_gcs_bucket', lambda name: False)

  # Orbax has three more clients: TensorStore's, and two for the kind of bucket.
  monkeypatch.setattr(
    gcs_utils,
    'get_kvstore_for_gcs',
    lambda path: {'driver': 'file', 'path': str(local(path))},
  )

  def forbidden():
    raise AssertionError('the role lacks storage.buckets.get')

  layout = types.SimpleNamespace(location_type='region')
  control = types.SimpleNamespace(get_storage_layout=lambda name: layout)
  monkeypatch.setattr(gcs_utils, '_get_storage_control_client', lambda: control)
  monkeypatch.setattr(gcs_utils, '_get_storage_client', forbidden)


def install_tensorflow(monkeypatch):
  """Lets etils find TensorFlow."""
  errors = types.SimpleNamespace(
    NotFoundError=_NotFoundError, FailedPreconditionError=(), OpError=()
  )
  tf = types.SimpleNamespace(
    io=types.SimpleNamespace(gfile=_GFileModule()), errors=errors
  )
  monkeypatch.setattr(type(backend.tf_backend), 'tf', tf)
  monkeypatch.setattr(gpath, '_is_tf_installed', lambda: True)

"""A stand-in for Cloud Storage in a local folder: objects, without folders, appends or renames."""

import io
import pathlib

import fsspec


class _Upload(io.BytesIO):
  """An object appears when it is closed."""

  def __init__(self, file):
    super().__init__()
    self._file = file

  def close(self):
    if not self.closed:
      self._file.parent.mkdir(parents=True, exist_ok=True)
      self._file.write_bytes(self.getvalue())
    super().close()


class ObjectStore(fsspec.AbstractFileSystem):
  protocol = ('gs', 'gcs')
  root: pathlib.Path

  @classmethod
  def local(cls, path):
    return cls.root / cls._strip_protocol(path)

  def info(self, path, **options):
    file = self.local(path)
    name = self._strip_protocol(path)
    if file.is_file():
      return {'name': name, 'type': 'file', 'size': file.stat().st_size}
    if any(x.is_file() for x in file.rglob('*')):
      return {'name': name, 'type': 'directory', 'size': 0}
    raise FileNotFoundError(path)

  def ls(self, path, detail=True, **options):
    found = [self.info(path)]
    if found[0]['type'] == 'directory':
      names = (f'{path}/{x.name}' for x in self.local(path).iterdir())
      found = [self.info(name) for name in names if self.exists(name)]
    return found if detail else [x['name'] for x in found]

  def _open(self, path, mode='rb', **options):
    assert mode in ('rb', 'wb'), 'objects cannot be appended to'
    file = self.local(path)
    return file.open('rb') if mode == 'rb' else _Upload(file)

  def cp_file(self, source, target, **options):
    self.pipe_file(target, self.cat_file(source))

  def rm_file(self, path):
    if not self.local(path).is_dir():
      self.local(path).unlink()

  def mv(self, *paths, **options):
    raise AssertionError('objects cannot be renamed')

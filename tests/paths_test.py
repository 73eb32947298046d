"""Files in buckets and shared folders, which other processes write too."""

import os
import pathlib
import pickle

import pytest
from etils import epath

from jax_dsgd._internal import paths
from tests import object_store

LOOKS = {
  'entries': lambda file: file.name in paths.entries(file.parent),
  'exists': lambda file: file.exists(),
  'is_dir': lambda file: file.parent.is_dir(),
  'iterdir': lambda file: file in file.parent.iterdir(),
  'read': lambda file: file.read_bytes() == b'new',
  'orbax': lambda file: paths.for_orbax(file).exists(),
}


@pytest.mark.parametrize('look', LOOKS)
def test_a_new_object_is_seen_in_a_listed_bucket(bucket, look):
  object_store.put(f'{bucket}/run/old', b'')
  list(epath.Path(f'{bucket}/run').iterdir())
  object_store.put(f'{bucket}/run/step/new', b'new')
  assert not epath.Path(f'{bucket}/run/step').exists()
  assert LOOKS[look](paths.of(f'{bucket}/run/step/new'))


def test_objects_are_streams_beside_tensorflow(bucket_with_tensorflow):
  file = paths.of(bucket_with_tensorflow) / 'a'
  with pytest.raises(FileNotFoundError):
    file.open('rb')
  paths.write_text(file, 'abc')
  for same in (file, file.parent / 'a', pickle.loads(pickle.dumps(file))):
    with same.open('rb') as stream:
      assert stream.seek(0, os.SEEK_END) == 3


@pytest.mark.parametrize(
  'status, message', [(401, 'gcloud auth'), (503, 'HTTP 503')]
)
def test_a_refusal_of_the_server_is_an_os_error(
  bucket, status, message, monkeypatch
):
  monkeypatch.setattr(object_store.ObjectStore, 'status', status)
  file = paths.of(bucket) / 'a'
  for action in (
    file.exists,
    file.read_bytes,
    lambda: paths.entries(file),
    lambda: paths.write_text(file, ''),
  ):
    with pytest.raises(OSError, match=f'{message}.*{file}'):
      action()


def test_two_writers_of_a_file_need_no_lock(tmp_path, monkeypatch):
  replace = pathlib.Path.replace

  def after_another_writer(source, target):
    monkeypatch.undo()
    paths.write_text(target, 'other')
    replace(source, target)

  (tmp_path / 'a.new').write_text('of the user')
  monkeypatch.setattr(pathlib.Path, 'replace', after_another_writer)
  paths.write_text(tmp_path / 'a', 'last')
  found = {x.name: x.read_text() for x in tmp_path.iterdir()}
  assert found == {'a': 'last', 'a.new': 'of the user'}


def test_a_failed_write_names_its_file_and_leaves_none(tmp_path):
  (tmp_path / 'taken').mkdir()
  with pytest.raises(IsADirectoryError, match="taken'$"):
    paths.write_text(tmp_path / 'taken', '')
  assert os.listdir(tmp_path) == ['taken']

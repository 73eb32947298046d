"""No read error, damage or foreign file costs a checkpoint."""

import asyncio
import contextlib
import errno
import gc
import io
import itertools
import json
import logging
import os
import shutil
import subprocess
import threading
import time

import jax.numpy as jnp
import numpy as np
import pytest
import tensorstore
from etils import epath

from jax_dsgd import checkpoint
from jax_dsgd._internal import paths, shared_folder
from jax_dsgd.checkpoint import _event_loops, _files
from tests import object_store

LIKE = {'x': np.zeros((4, 100), np.float32)}


def contents(folder):
  files = (path for path in folder.rglob('*') if path.is_file())
  return {path.relative_to(folder): path.read_bytes() for path in files}


def save_steps(folder, *steps):
  with checkpoint.Checkpoints(folder, keep=5) as checkpoints:
    for step in steps:
      checkpoints.save(step, {'x': jnp.full((4, 100), float(step))})
  return checkpoint.Checkpoints(folder, keep=5)


def largest_file(folder):
  files = [path for path in folder.rglob('state/**/*') if path.is_file()]
  return max(files, key=lambda path: path.stat().st_size)


def flip_a_byte(folder):
  file = largest_file(folder)
  content = bytearray(file.read_bytes())
  content[len(content) // 2] ^= 255
  file.write_bytes(content)


def cut_a_file(folder):
  file = largest_file(folder)
  file.write_bytes(file.read_bytes()[:-3])


def lose_a_file(folder):
  largest_file(folder).unlink()


def empty_all_files(folder):
  for path in folder.rglob('*'):
    if path.is_file():
      path.write_bytes(b'')


@pytest.mark.parametrize(
  'damage', [flip_a_byte, cut_a_file, lose_a_file, empty_all_files]
)
def test_a_damaged_checkpoint_gives_way_to_the_one_before(tmp_path, damage):
  save_steps(tmp_path, 3, 7).close()
  damage(tmp_path / '7')
  with checkpoint.Checkpoints(tmp_path, keep=5) as checkpoints:
    with pytest.warns(UserWarning, match='of step 7 in .* is damaged'):
      assert checkpoints.latest_step() == 3
    like = {'x': jnp.zeros((4, 100))}
    assert float(checkpoints.restore(like)['x'].mean()) == 3.0
    # The run goes on, and replaces the damaged one.
    checkpoints.save(7, {'x': jnp.full((4, 100), 8.0)})
    assert float(checkpoints.restore(like)['x'].mean()) == 8.0


@pytest.mark.parametrize('arrays', [1, 40])
def test_a_full_disk_leaves_the_checkpoints_before(tmp_path, arrays):
  command = ['mount', '-t', 'tmpfs', '-o', 'size=1m', 'tmpfs', str(tmp_path)]
  if subprocess.run(command, capture_output=True, check=False).returncode:
    pytest.skip('mounting a small disk is not permitted here')
  noise = np.random.default_rng(0).normal(size=(4, 10_000)).astype(np.float32)
  state = {'x': jnp.split(noise, arrays, axis=1)}
  try:
    other_file = tmp_path / 'other'
    checkpoints = checkpoint.Checkpoints(tmp_path / 'run')
    checkpoints.save(1, state)
    assert checkpoints.latest_step() == 1
    other_file.write_bytes(bytes(750_000))
    checkpoints.save(2, state)
    with pytest.raises(OSError, match='the checkpoint of step 2 is not saved'):
      checkpoints.latest_step()
    checkpoints.close()

    other_file.unlink()
    with checkpoint.Checkpoints(tmp_path / 'run') as checkpoints:
      assert checkpoints.latest_step() == 1
      restored = checkpoints.restore(state)
      np.testing.assert_array_equal(np.hstack(restored['x']), noise)
      checkpoints.save(2, state)
      assert checkpoints.latest_step() == 2
  finally:
    subprocess.run(['umount', str(tmp_path)], check=True)


@pytest.mark.parametrize('then', ['close', 'save'])
def test_a_save_whose_metadata_fails_first_ends_and_is_reported_once(
  tmp_path, monkeypatch, then
):
  real_write = type(epath.Path(tmp_path)).write_text
  outcomes = []

  def write_text(path, *args, **kwargs):
    if path.name == 'metadata':
      time.sleep(0.5)
      outcomes.append('ended')
    elif path.name != '_CHECKPOINT_METADATA':
      return real_write(path, *args, **kwargs)
    raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

  checkpoints = checkpoint.Checkpoints(tmp_path)
  with monkeypatch.context() as patch:
    patch.setattr(type(epath.Path(tmp_path)), 'write_text', write_text)
    checkpoints.save(1, LIKE)
    with pytest.raises(OSError, match='the checkpoint of step 1 is not saved'):
      checkpoints.latest_step()
    assert outcomes == ['ended']
  if then == 'save':
    checkpoints.save(2, LIKE)
    assert checkpoints.latest_step() == 2
  checkpoints.close()


@pytest.mark.parametrize(
  ('seconds', 'timeout', 'expected'),
  [(0.1, 300, 'finished'), (300, 0.1, 'canceled')],
)
def test_no_write_outlives_a_failed_save(
  tmp_path, monkeypatch, seconds, timeout, expected
):
  """The write of one array fails while that of another is in flight."""
  real_open = tensorstore.open
  calls = itertools.count()
  outcomes = []

  async def open_array(spec, **options):
    call = next(calls) if options.get('create') else None
    if call == 0:
      try:
        await asyncio.sleep(seconds)
      except asyncio.CancelledError:
        outcomes.append('canceled')
        raise
      outcomes.append('finished')
    if call is not None:
      raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
    return await real_open(spec, **options)

  monkeypatch.setattr(tensorstore, 'open', open_array)
  monkeypatch.setattr(_event_loops, '_TIMEOUT', timeout)
  with checkpoint.Checkpoints(tmp_path) as checkpoints:
    checkpoints.save(1, {'x': jnp.zeros(3), 'y': jnp.ones(3)})
    with pytest.raises(OSError, match='the checkpoint of step 1 is not saved'):
      checkpoints.latest_step()
    assert outcomes == [expected]


def fail_from(patch, folder, first, count=10**6):
  """Fails Python's file operations in a folder from the `first` on; returns those that did."""
  numbers = itertools.count()
  failed = []

  def failing(function):
    def call(path='.', *args, **kwargs):
      if (
        str(path).startswith(str(folder)) and 0 <= next(numbers) - first < count
      ):
        failed.append(path)
        raise OSError(errno.EIO, os.strerror(errno.EIO))
      return function(path, *args, **kwargs)

    return call

  patch.setattr('builtins.open', failing(open))
  patch.setattr('aiofiles.threadpool.sync_open', open)
  patch.setattr(io, 'open', open)
  for (
    name
  ) in 'scandir listdir stat mkdir rename replace remove unlink rmdir'.split():
    patch.setattr(os, name, failing(getattr(os, name)))
  return failed


def test_a_read_error_at_any_point_is_raised_and_changes_nothing(tmp_path):
  save_steps(tmp_path, 9000, 9500).close()
  before = contents(tmp_path)
  for first in itertools.count():
    with pytest.MonkeyPatch.context() as patch:
      failed = fail_from(patch, tmp_path, first)
      try:
        with checkpoint.Checkpoints(tmp_path) as checkpoints:
          assert checkpoints.latest_step() == 9500
      except (OSError, ValueError):
        assert failed
    assert contents(tmp_path) == before
    if not failed:
      break
  assert first > 10


def test_a_run_goes_on_when_reads_work_again(tmp_path):
  with save_steps(tmp_path, 9000, 9500) as checkpoints:
    with pytest.MonkeyPatch.context() as patch:
      fail_from(patch, tmp_path, 0)
      with pytest.raises(OSError, match='step 9500 cannot be read'):
        checkpoints.save(100, LIKE)
    assert checkpoints.restore(LIKE)['x'].mean() == 9500


def test_deeply_nested_json_gives_one_line(tmp_path):
  save_steps(tmp_path, 3, 7).close()
  (tmp_path / '7' / 'checksums.json').write_text('[' * 10**5)
  with checkpoint.Checkpoints(tmp_path) as checkpoints:
    with pytest.warns(UserWarning, match='step 7 in .* is damaged'):
      assert checkpoints.latest_step() == 3
  (tmp_path / '7' / '_CHECKPOINT_METADATA').write_text('[' * 10**5)
  with pytest.raises(ValueError, match='is nested too deeply'):
    checkpoint.Checkpoints(tmp_path)


def test_files_of_the_user_are_not_verified(tmp_path):
  save_steps(tmp_path, 9000, 9500).close()
  (tmp_path / '9500' / 'eval.json').write_text('{}')
  (tmp_path / '9500' / 'samples').mkdir()
  # Release 838597a listed what a user had written before the checksums were.
  listed = tmp_path / '9500' / 'checksums.json'
  listed.write_text(
    json.dumps(json.loads(listed.read_text()) | {'notes.txt': '0'})
  )
  with checkpoint.Checkpoints(tmp_path) as checkpoints:
    assert checkpoints.restore(LIKE)['x'].mean() == 9500
    checkpoints.save(10000, LIKE)
  assert (tmp_path / '9500' / 'eval.json').exists()


@pytest.mark.filterwarnings('ignore:.*is damaged')
def test_damaged_checkpoints_are_moved_aside_whole(tmp_path):
  save_steps(tmp_path, 3, 7).close()
  for name in ('7', '7.1'):
    flip_a_byte(tmp_path / '7')
    damaged = contents(tmp_path / '7')
    with checkpoint.Checkpoints(tmp_path) as checkpoints:
      with pytest.raises(ValueError, match='step 7 in .* is damaged'):
        checkpoints.restore(LIKE, 7)
      checkpoints.save(7, LIKE)
    assert contents(tmp_path / 'damaged' / name) == damaged


@pytest.mark.filterwarnings('ignore:.*is damaged')
def test_a_run_does_not_start_over_when_all_are_damaged(tmp_path):
  save_steps(tmp_path, 3, 7).close()
  cut_a_file(tmp_path / '3')
  cut_a_file(tmp_path / '7')
  before = contents(tmp_path)
  with checkpoint.Checkpoints(tmp_path) as checkpoints:
    with pytest.raises(ValueError, match=r'are damaged \(steps \[3, 7\]\)'):
      checkpoints.latest_step()
    with pytest.raises(ValueError, match='are damaged'):
      checkpoints.save(1, LIKE)
  assert contents(tmp_path) == before


@pytest.mark.slow
@pytest.mark.filterwarnings('ignore')
@pytest.mark.parametrize(
  ('storage', 'count'), [('tmp_path', 1), ('fuse', 10**6)]
)
def test_the_last_complete_checkpoint_survives_an_error_at_any_operation(
  storage, count, request
):
  """A run restores, and saves over its only checkpoint. One operation fails, or all from it on."""
  root = paths.of(request.getfixturevalue(storage))
  save_steps(root / 'start', 1).close()
  outcomes = set()
  for first in itertools.count():
    folder = shutil.copytree(root / 'start', root / f'run{first}')
    promised = 1
    with pytest.MonkeyPatch.context() as patch, contextlib.suppress(Exception):
      failed = fail_from(patch, folder, first, count)
      with checkpoint.Checkpoints(folder, keep=1) as checkpoints:
        checkpoints.save(2, {'x': checkpoints.restore(LIKE)['x'] + 1})
      promised = 2
    with checkpoint.Checkpoints(folder) as checkpoints:
      step = checkpoints.latest_step()
      assert step in (promised, 2), failed
      assert (checkpoints.restore(LIKE)['x'] == step).all(), failed
    outcomes.add(step)
    if not failed:
      break
  gc.collect()  # An abandoned coroutine warns here, not in a later test.
  assert outcomes == {1, 2} and promised == 2


def test_saving_does_not_wait_for_checksums(tmp_path, monkeypatch):
  def endless(path, is_canceled):
    assert threading.current_thread() is not threading.main_thread()
    while not is_canceled():
      threading.Event().wait(0.01)

  with monkeypatch.context() as patch:
    patch.setattr(_files, '_checksum', endless)
    checkpoints = checkpoint.Checkpoints(tmp_path)
    for step in (1, 2, 3):
      checkpoints.save(step, {'x': LIKE['x'] + step})
    checkpoints.close(timeout=0)
  assert not list(tmp_path.rglob('checksums.json'))
  with checkpoint.Checkpoints(tmp_path) as checkpoints:
    assert checkpoints.restore(LIKE)['x'].mean() == 3


@pytest.mark.parametrize(
  'storage', ['bucket', 'bucket_with_tensorflow', 'fuse']
)
def test_an_object_store_counts_only_whole_and_committed_steps(
  storage, request
):
  folder = paths.of(request.getfixturevalue(storage)) / 'run'
  save_steps(folder, 1, 2, 3, 4).close()
  for name in ('commit_success.txt', 'checksums.json', '_CHECKPOINT_METADATA'):
    (folder / '4' / name).unlink()
  (folder / '3' / 'leaves' / 'metadata').write_text('{}')
  damaged = list(paths.files(folder / '3'))
  with checkpoint.Checkpoints(str(folder)) as checkpoints:
    with pytest.warns(UserWarning, match='step 3 in .* is damaged'):
      assert checkpoints.restore(LIKE)['x'].mean() == 2
    checkpoints.save(3, LIKE)
    assert checkpoints.restore(LIKE)['x'].mean() == 0
  assert _files.steps(folder) == {2, 3}
  assert list(paths.files(folder / 'damaged' / '3')) == damaged


def test_a_bucket_verifies_arrays_without_a_download(bucket, monkeypatch):
  opened = []
  fetch = object_store._Object._fetch_range

  def note_and_fetch(file, start, end):
    opened.append(file.path)
    return fetch(file, start, end)

  monkeypatch.setattr(object_store._Object, '_fetch_range', note_and_fetch)
  save_steps(bucket, 1, 2, 3).close()
  flip_a_byte(object_store.local(bucket) / '3')
  with checkpoint.Checkpoints(bucket) as checkpoints:
    with pytest.warns(UserWarning, match='step 3 in .* is damaged'):
      assert checkpoints.latest_step() == 2
  assert opened and not [x for x in opened if 'ocdbt' in x]


@pytest.mark.parametrize('damage', [flip_a_byte, lose_a_file])
@pytest.mark.parametrize('direction', [1, -1], ids=['upload', 'download'])
def test_a_copy_to_or_from_a_bucket_is_verified(
  bucket, tmp_path, direction, damage
):
  """A disk has checksums of SHA-1, as buckets had up to release 0.8.0."""
  places = [(tmp_path, tmp_path), (bucket, object_store.local(bucket))]
  (source, source_files), (target, target_files) = places[::direction]
  save_steps(source, 1, 2).close()
  shutil.copytree(source_files, target_files, dirs_exist_ok=True)
  damage(target_files / '2')
  with checkpoint.Checkpoints(target) as checkpoints:
    with pytest.warns(UserWarning, match='step 2 in .* is damaged'):
      assert checkpoints.restore(LIKE)['x'].mean() == 1


@pytest.mark.parametrize('lists_folders', [False, True])
def test_a_download_opens_without_the_objects_that_mark_folders(
  bucket_with_tensorflow, tmp_path, lists_folders
):
  """Release 0.9.0 listed these objects among the checksums."""
  save_steps(bucket_with_tensorflow, 1, 2).close()
  source = object_store.local(bucket_with_tensorflow)
  file = source / '2' / 'checksums.json'
  checksums = json.loads(file.read_text())
  assert not [x for x in checksums['crc32c'] if x.endswith('/')]
  if lists_folders:
    checksums['crc32c'] |= dict.fromkeys(['state/', 'leaves/'], 'AAAAAA==')
    file.write_text(json.dumps(checksums))
  shutil.copytree(
    source, tmp_path / 'copy', ignore=shutil.ignore_patterns('.marker')
  )
  for folder in bucket_with_tensorflow, tmp_path / 'copy':
    with checkpoint.Checkpoints(folder) as checkpoints:
      assert checkpoints.restore(LIKE)['x'].mean() == 2


def test_objects_without_a_listed_checksum_are_hashed(bucket, monkeypatch):
  """Cloud Storage lists none under an encryption key that the customer supplies."""
  details = object_store._details
  monkeypatch.setattr(
    object_store,
    '_details',
    lambda name: {k: x for k, x in details(name).items() if k != 'crc32c'},
  )
  save_steps(bucket, 1, 2).close()
  flip_a_byte(object_store.local(bucket) / '2')
  with checkpoint.Checkpoints(bucket) as checkpoints:
    with pytest.warns(UserWarning, match='step 2 in .* is damaged'):
      assert checkpoints.latest_step() == 1


@pytest.mark.parametrize('storage', ['tmp_path', 'bucket'])
def test_of_two_writers_without_a_lock_the_slower_one_ends(storage, request):
  folder = paths.of(request.getfixturevalue(storage)) / 'run'
  with checkpoint.Checkpoints(folder) as slower:
    with save_steps(folder, 2) as faster:
      for step in (1, 2):
        with pytest.raises(ValueError, match='another run has saved step'):
          slower.save(step, LIKE)
      assert faster.restore(LIKE)['x'].mean() == 2


def test_a_save_that_another_writer_has_begun_is_left_alone(tmp_path):
  with checkpoint.Checkpoints(tmp_path) as checkpoints:
    (tmp_path / '2.orbax-checkpoint-tmp').mkdir()
    with pytest.raises(ValueError, match='another run has saved step'):
      checkpoints.save(2, LIKE)
  # One that was there at the start is that of a killed run.
  with save_steps(tmp_path, 2) as checkpoints:
    assert checkpoints.latest_step() == 2


def test_a_step_that_another_writer_commits_is_not_moved_aside(fuse, tmp_path):
  save_steps(tmp_path, 2).close()
  folder = paths.of(fuse) / '2'
  shutil.copytree(tmp_path / '2' / 'state', folder / 'state')
  with checkpoint.Checkpoints(fuse) as checkpoints:
    assert checkpoints.latest_step() is None
    shutil.copytree(tmp_path / '2', folder, dirs_exist_ok=True)
    with pytest.raises(ValueError, match='must be after the newest'):
      checkpoints.save(2, LIKE)


def test_new_checkpoints_are_seen_in_a_listed_bucket(bucket, tmp_path):
  save_steps(tmp_path, 1, 2).close()
  for step in (1, 2):
    # Another process writes.
    shutil.copytree(
      tmp_path / str(step), object_store.local(f'{bucket}/run/{step}')
    )
    with checkpoint.Checkpoints(f'{bucket}/run', alone=True) as checkpoints:
      assert checkpoints.restore(LIKE)['x'].mean() == step
      assert checkpoints.readers()['x']().mean() == step


@pytest.mark.parametrize(
  'url', ['scheme://bucket/run', 's3://b/run', 'gs:/b/run']
)
def test_an_unknown_scheme_is_no_local_folder(url, tmp_path, monkeypatch):
  monkeypatch.chdir(tmp_path)
  with pytest.raises(ValueError, match='must be local or begin with gs://'):
    checkpoint.Checkpoints(url)
  assert not os.listdir()


def test_no_process_looks_for_the_probe_before_it_exists(tmp_path, monkeypatch):
  """NFS would remember that it is missing."""
  at_barrier = []

  def broadcast(number):
    at_barrier.append((tmp_path / f'shared-{number}').exists())
    return number

  monkeypatch.setattr(
    shared_folder.multihost_utils, 'broadcast_one_to_all', broadcast
  )
  _files.require_shared(tmp_path)
  assert at_barrier == [True] and not os.listdir(tmp_path)


@pytest.mark.parametrize(
  'name', ['a[8, 8]', 'a**b', 'a\\b', 'a\udcff', 'a.__lock', 'gs:'], ids=ascii
)
def test_a_name_that_orbax_cannot_take_is_refused_at_once(
  tmp_path, monkeypatch, request, name
):
  # Orbax logs the path, and a worker of xdist crashes on a log that is not valid UTF-8.
  logging.disable()
  request.addfinalizer(lambda: logging.disable(logging.NOTSET))
  with pytest.raises(ValueError, match='in a path that contains'):
    checkpoint.Checkpoints(tmp_path / name / 'run')
  assert not os.listdir(tmp_path)
  # The refusal is true: without it, the checkpoint is lost.
  monkeypatch.setattr(paths, 'require_storable', str)
  with pytest.raises((OSError, ValueError, RuntimeError)):
    save_steps(tmp_path / name / 'run', 1).restore(LIKE)


def test_other_odd_names_work_and_a_moved_checkpoint_can_be_read(tmp_path):
  folder = tmp_path / 'β [] *?%20#|{a}' / 'b[' / 'c]'
  save_steps(folder, 1).close()
  with checkpoint.Checkpoints(folder.rename(tmp_path / '[1]')) as checkpoints:
    assert checkpoints.restore(LIKE)['x'].mean() == 1
    with pytest.raises(ValueError, match=r"contains '\[1\]'"):
      checkpoints.save(2, LIKE)

"""Which steps stay on the storage, and which leave it."""

import errno
import json
import shutil
import threading

import numpy as np
import pytest
from orbax.checkpoint._src.path import deleter

from jax_dsgd import checkpoint
from jax_dsgd._internal import paths
from jax_dsgd.checkpoint import _files
from tests import object_store

STATE = {'x': np.arange(400, dtype=np.float32)}


def names(folder):
  return set(paths.entries(folder)) - {'.keep'}


def save(folder, *steps, **options):
  """Saves steps in a new run, and returns the names in the folder."""
  with checkpoint.Checkpoints(folder, **options) as checkpoints:
    for step in steps:
      checkpoints.save(step, STATE)
  return names(folder)


def test_multiples_of_keep_every_are_permanent(tmp_path):
  with checkpoint.Checkpoints(tmp_path, keep_every=3) as checkpoints:
    assert [x for x in range(1, 8) if checkpoints.is_permanent(x)] == [3, 6]
  with checkpoint.Checkpoints(tmp_path) as checkpoints:
    assert checkpoints.is_permanent(3) is False


@pytest.mark.parametrize('storage', ['tmp_path', 'bucket'])
def test_a_step_is_kept_forever_also_by_later_runs(storage, request):
  folder = paths.of(request.getfixturevalue(storage)) / 'run'
  save(folder, 1)
  with checkpoint.Checkpoints(folder, keep=1) as checkpoints:
    checkpoints.keep_forever(1)
    checkpoints.save(2, STATE)
    checkpoints.keep_forever(2)  # It may still be in flight.
    checkpoints.save(3, STATE)
    with pytest.raises(ValueError, match='no checkpoint of step 9'):
      checkpoints.keep_forever(9)
  assert save(folder, 4, keep=1) == {'1', '2', '4'}
  with checkpoint.Checkpoints(folder) as checkpoints:
    np.testing.assert_array_equal(
      checkpoints.restore(STATE, 1)['x'], STATE['x']
    )


@pytest.mark.parametrize('name', ['keep', 'keep_every', 'minutes'])
def test_zero_is_refused(tmp_path, name):
  with pytest.raises(ValueError, match=f'{name} must be .*, got 0'):
    checkpoint.Checkpoints(tmp_path, **{name: 0})


@pytest.mark.parametrize(
  'error',
  [OSError(errno.EIO, 'Input/output error'), object_store.HttpError(503)],
  ids=['disk', 'bucket'],
)
def test_a_failed_deletion_warns_and_is_repeated(tmp_path, monkeypatch, error):
  delete = deleter.StandardCheckpointDeleter.delete

  def delete_all_but_step_1(self, step):
    if step == 1:
      raise error
    delete(self, step)

  save(tmp_path, 1, 2)
  with checkpoint.Checkpoints(tmp_path, keep=1) as checkpoints:
    with monkeypatch.context() as patch:
      patch.setattr(
        deleter.StandardCheckpointDeleter, 'delete', delete_all_but_step_1
      )
      with pytest.warns(UserWarning, match='cannot delete step 1 in'):
        checkpoints.save(3, STATE)
        assert checkpoints.latest_step() == 3
    assert names(tmp_path) == {'1', '3'}
    checkpoints.save(4, STATE)
  assert names(tmp_path) == {'4'}


@pytest.fixture(params=['tmp_path', 'bucket', 'bucket_with_tensorflow', 'fuse'])
def unfinished(request):
  """A folder with step 10, and the local files of a save of step 30 before its commit."""
  folder = paths.of(request.getfixturevalue(request.param)) / 'run'
  save(folder, 10, 30)
  step = folder / '30'
  step = object_store.local(step) if paths.is_bucket(folder) else step
  for name in ('commit_success.txt', 'checksums.json'):
    (step / name).unlink(missing_ok=True)
  metadata = step / '_CHECKPOINT_METADATA'
  notes = json.loads(metadata.read_text()) | {'commit_timestamp_nsecs': None}
  metadata.write_text(json.dumps(notes))
  if not paths.is_object_store(folder):
    (step / 'state').rename(step / 'state.orbax-checkpoint-tmp')
    step = step.rename(folder / '30.orbax-checkpoint-tmp')
  return folder, step


def test_a_killed_save_is_deleted_by_the_next_save_only(unfinished):
  folder, step = unfinished
  with checkpoint.Checkpoints(folder) as reader:
    assert reader.latest_step() == 10
  assert names(folder) == {'10', step.name}
  assert save(folder, 20) == {'10', '20'}


@pytest.mark.parametrize('unfinished', ['tmp_path', 'bucket'], indirect=True)
def test_files_of_the_user_outlive_a_killed_save(unfinished):
  folder, step = unfinished
  for name in (step.name, 'mine.orbax-checkpoint-tmp'):
    (step.parent / name).mkdir(exist_ok=True)
    (step.parent / name / 'notes').write_text('mine')
  save(folder, 20)
  left = [x for x in paths.files(folder) if x[:3] not in ('10/', '20/')]
  assert [x.split('/')[-1] for x in left if x != '.keep'] == ['notes', 'notes']


@pytest.mark.parametrize('link', ['', 'state'])
def test_no_link_is_followed_out_of_a_killed_save(tmp_path, link):
  mine = tmp_path / 'mine'
  (mine / 'state').mkdir(parents=True)
  path = tmp_path / 'run' / '3.orbax-checkpoint-tmp' / link
  path.parent.mkdir(parents=True)
  path.symlink_to(mine)
  save(tmp_path / 'run', 1)
  assert names(mine) == {'state'}


@pytest.mark.parametrize('unfinished', ['tmp_path', 'bucket'], indirect=True)
def test_a_save_that_still_grows_is_left_alone(unfinished):
  folder, step = unfinished
  with checkpoint.Checkpoints(folder, keep=1) as checkpoints:
    shutil.copy(step / 'leaves' / 'metadata', step / 'leaves' / 'more')
    files = list(paths.files(step))
    with pytest.raises(ValueError, match='another run has saved step 20'):
      checkpoints.save(20, STATE)
    checkpoints.save(40, STATE)
  assert list(paths.files(step)) == files


def test_a_stalled_save_of_a_live_run_is_left_alone(tmp_path, monkeypatch):
  stalled, resumed = threading.Event(), threading.Event()

  def stall(folder):
    stalled.set()
    resumed.wait()

  monkeypatch.setattr(_files, 'require_manifest', stall)
  with checkpoint.Checkpoints(tmp_path) as first:
    first.save(2, STATE)
    stalled.wait()
    monkeypatch.undo()
    try:
      with pytest.raises(ValueError, match='another run has saved step 1'):
        save(tmp_path, 1)
    finally:
      resumed.set()
    np.testing.assert_array_equal(first.restore(STATE)['x'], STATE['x'])

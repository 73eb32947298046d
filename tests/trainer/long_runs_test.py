"""A long run keeps its checkpoints, survives a failed save, and continues on fewer workers."""

import datetime
import errno
import json
import logging
import os
import re
import shutil
import threading
import types

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from orbax.checkpoint import checkpoint_manager

from jax_dsgd import checkpoint, trainer
from jax_dsgd.checkpoint import _files
from jax_dsgd.trainer import training
from jax_dsgd.trainer.config import errors
from jax_dsgd.trainer.results import metrics, trackers
from tests.trainer import tiny


class Patient(trackers.Tracker):
  """Lets each save end before the next log step, as on a pod."""

  def log(self, step, metrics):
    for thread in threading.enumerate():
      if thread.name == 'save_finalize':
        threading.Thread.join(thread)  # Orbax's own `join` would raise.


def failing_at(*steps):
  """Returns a `require_manifest` for which the disk is full at these steps."""
  require = _files.require_manifest

  def require_or_fail(folder):
    if int(folder.name) in steps:
      raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
    require(folder)

  return require_or_fail


def run(workdir, **fields):
  usual = {'steps': 8, 'log_every': 1, 'checkpoint_every': 4}
  usual['tracker'] = {'name': f'{__name__}:Patient'}
  return trainer.run(tiny.config(**usual | fields), workdir)


def saved(workdir):
  """Returns the steps in a workdir. It fails if an unfinished one is left."""
  return sorted(map(int, os.listdir(f'{workdir}/checkpoints')))


def assert_same_model(*workdirs):
  jax.tree.map(
    np.testing.assert_array_equal, *map(trainer.load_params, workdirs)
  )


@pytest.mark.parametrize('storage', ['tmp_path', 'fuse'])
def test_a_failed_save_is_made_up_at_the_next_log_step(
  storage, request, monkeypatch
):
  workdir = request.getfixturevalue(storage)
  monkeypatch.setattr(_files, 'require_manifest', failing_at(4))
  with pytest.warns(UserWarning, match='saving step 4 has failed: .*No space'):
    run(workdir)
  assert saved(workdir) == [5, 8]


def test_a_run_ends_soon_if_the_storage_does_not_recover(tmp_path, monkeypatch):
  monkeypatch.setattr(_files, 'require_manifest', failing_at(8, 9))
  with (
    pytest.warns(UserWarning, match='saving step 8'),
    pytest.raises(OSError, match='step 9 is not saved'),
  ):
    run(tmp_path, steps=12, keep_checkpoints=1)
  assert metrics.read(str(tmp_path))[-1]['step'] == 9
  with checkpoint.Checkpoints(tmp_path / 'checkpoints') as checkpoints:
    assert checkpoints.latest_step() == 4


def test_permanent_checkpoints_outlive_their_field(tmp_path):
  run(tmp_path, checkpoint_every=1, keep_checkpoints=3, keep_every=2)
  assert saved(tmp_path) == [2, 4, 6, 7, 8]
  run(tmp_path, steps=13, checkpoint_every=1, keep_checkpoints=1, keep_every=11)
  assert saved(tmp_path) == [2, 4, 6, 8, 11, 13]


def test_a_resume_keeps_what_the_run_has_kept(tmp_path):
  run(tmp_path, steps=4, checkpoint_every=1, keep_checkpoints=8)
  run(tmp_path, steps=6, checkpoint_every=1)
  assert saved(tmp_path) == [1, 2, 3, 4, 5, 6]


def test_a_finished_run_keeps_its_last_step_when_it_is_extended(tmp_path):
  run(tmp_path, steps=2, checkpoint_every=1)
  run(tmp_path, steps=6, checkpoint_every=1)
  assert saved(tmp_path) == [2, 5, 6]


def infinite_slope(outputs, targets):
  return jnp.sqrt(outputs.sum(-1) * 0)


def test_a_model_that_is_not_finite_is_not_saved(tmp_path):
  """The loss of the only step is 0, and its gradient is NaN."""
  with pytest.raises(FloatingPointError, match='not finite after step 1'):
    run(tmp_path, steps=1, loss=f'{__name__}:infinite_slope')
  assert not [*tmp_path.glob('checkpoints/*'), *tmp_path.glob('summary.json')]


def test_a_run_returns_to_a_kept_step(tmp_path):
  whole, again = tmp_path / 'whole', tmp_path / 'again'
  run(whole, checkpoint_every=2, keep_checkpoints=4)
  shutil.copytree(whole, again)
  for step in '468':
    shutil.move(again / 'checkpoints' / step, tmp_path)
  run(again)
  assert [x['step'] for x in metrics.read(str(again))] == [*range(1, 9)]
  assert_same_model(whole, again)


def test_a_run_saves_by_minutes(tmp_path, monkeypatch):
  """Each step takes four minutes."""

  class Clock(datetime.datetime):
    @classmethod
    def now(cls, tz=None):
      return cls.fromtimestamp(240 * len(metrics.read(str(tmp_path))), tz)

  scripted = types.SimpleNamespace(**vars(datetime) | {'datetime': Clock})
  monkeypatch.setattr(checkpoint_manager, 'datetime', scripted)
  fields = {'checkpoint_minutes': 10, 'keep_checkpoints': 9}
  run(tmp_path, steps=12, checkpoint_every=5, **fields)
  assert saved(tmp_path) == [1, 4, 5, 8, 10, 12]


def test_a_run_of_a_release_is_finished_under_new_fields(tmp_path):
  summary = run(tmp_path)
  config = json.loads((tmp_path / 'config.json').read_text())
  new = {'keep_checkpoints': 4, 'keep_every': 4, 'checkpoint_minutes': 15.0}
  old = {x: config[x] for x in config.keys() - {*new, 'new_batch'}}
  (tmp_path / 'config.json').write_text(json.dumps(old))
  assert run(tmp_path, **new) == summary


def test_a_permanent_step_is_saved_between_other_checkpoints(tmp_path):
  run(tmp_path, keep_every=3, keep_checkpoints=1, log_every=4)
  assert saved(tmp_path) == [3, 6, 8]


def remedy(error):
  """Returns the fields that the flags of an error set."""
  flags = re.findall(r'--config\.(\w+)=?(\d*)', str(error.value))
  return {name: int(x) if x else True for name, x in flags}


@pytest.mark.parametrize('is_switch', [False, True])
def test_the_error_names_the_flags_that_continue_on_three_workers(
  tmp_path, is_switch
):
  first = tmp_path / 'first'
  run(first, steps=2)
  workdir = tmp_path / 'second' if is_switch else first
  fields = {'workers': 3, 'steps': 3}
  fields |= {'start_from': str(first)} if is_switch else {}
  with pytest.raises(errors.ConfigError, match='of the 3 workers') as error:
    run(workdir, **fields)
  assert remedy(error) == {'batch_size': 15, 'new_batch': True}
  with pytest.raises(errors.ConfigError, match='must be 16.*config.new_batch'):
    run(workdir, **fields, batch_size=15)

  fields |= remedy(error)
  for steps in (3, 4):
    run(workdir, **fields | {'steps': steps})

  # Adam has gone on counting, and the flag allowed only one change.
  with checkpoint.Checkpoints(workdir / 'checkpoints') as checkpoints:
    readers = checkpoints.readers()
  (adam,) = (x for x in readers if x.endswith('/mu/bias'))
  assert readers[adam.replace('mu/bias', 'count')]().tolist() == [4, 4, 4]
  assert not metrics.read_config(str(workdir))['new_batch']


@pytest.mark.parametrize(
  ('variant', 'nearest'), [('llama_1b', 240), ('gpt2_124m_dense', 528)]
)
def test_the_nearest_batch_suits_the_shards(tmp_path, variant, nearest):
  fields = {'workers': 3, 'start_from': 'earlier'}
  config = trainer.load_config(f'pretrain:{variant}', fields)
  with pytest.raises(errors.ConfigError) as error:
    trainer.run(config, tmp_path)
  assert remedy(error)['batch_size'] == nearest


def test_several_processes_do_not_each_repeat_the_run(tmp_path, monkeypatch):
  monkeypatch.setattr(jax, 'process_count', lambda: 2)
  with pytest.raises(errors.ConfigError, match='add --config.runtime=mesh'):
    run(tmp_path / 'run')
  assert not (tmp_path / 'run').exists()


def test_the_logged_learning_rate_is_that_of_the_update(tmp_path, caplog):
  """Adam's first steps on one batch move each entry by the learning rate."""
  rate = {'name': 'linear_schedule', 'init_value': 1e-4, 'end_value': 4e-4}
  adam = {'name': 'adam', 'learning_rate': rate}
  with caplog.at_level(logging.INFO, 'absl'):
    run(
      tmp_path,
      steps=3,
      batch_size=48,
      checkpoint_every=1,
      algorithm={'name': 'data_parallel', 'inner': adam},
    )
  before, after = (trainer.load_params(tmp_path, step=x) for x in (2, 3))
  moved = np.median(abs(after['bias'] - before['bias']))
  logged = metrics.read(str(tmp_path))[-1]['learning_rate']
  assert logged == pytest.approx(moved, rel=0.02)
  assert re.search('step 3/3 .* lr 0.0003 ', caplog.text)


@pytest.mark.parametrize(
  ('fields', 'expected'),
  [
    ({'steps': 297}, []),
    ({'steps': 600}, ['this run passes 200 times over its 48 training examples']),
    ({'steps': 600, 'policy': {'name': 'bulk'}, 'cluster': {'name': 'uniform'}}, []),
  ],
)  # fmt: skip
def test_many_epochs_are_announced(tmp_path, caplog, fields, expected):
  with caplog.at_level(logging.INFO, 'absl'):
    training.dry_run(tiny.config(**fields), str(tmp_path))
  assert [x for x in caplog.messages if 'passes' in x] == expected

import errno
import os
import subprocess
import sys
from unittest import mock

import pytest

from jax_dsgd import trainer
from jax_dsgd.trainer.results import trackers
from tests.trainer import tiny

# In a process of its own, since wandb starts a service and patches the streams.
PROGRAM = """
from jax_dsgd import trainer
for steps in 2, 4:
  fields = {'steps': steps, 'algorithm.learning_rate': 0.1, 'tracker.name': 'wandb'}
  print('loss', trainer.run(trainer.load_config('digits:allreduce', fields), 'run')['test_loss'])
"""


@pytest.mark.slow
def test_a_resumed_run_is_one_run_of_wandb(tmp_path):
  offline = {
    'WANDB_MODE': 'offline',
    'WANDB_ERROR_REPORTING': 'false',
    'WANDB_CONSOLE': 'off',
  }
  result = subprocess.run(
    [sys.executable, '-c', PROGRAM],
    cwd=tmp_path,
    env={**os.environ, **offline, 'HOME': str(tmp_path)},
    capture_output=True,
    text=True,
  )
  assert result.returncode == 0, result.stderr
  files = list(tmp_path.glob('run/wandb/offline-run-*/*.wandb'))
  assert len({file.name for file in files}) == 1
  recorded = b''.join(file.read_bytes() for file in files)
  first, second = [
    x[5:] for x in result.stdout.splitlines() if x.startswith('loss ')
  ]
  assert first.encode() in recorded and second.encode() in recorded


def test_without_wandb_the_extra_is_named(tmp_path, monkeypatch):
  monkeypatch.setitem(sys.modules, 'wandb', None)
  config = trainer.load_config('digits:allreduce', {'tracker.name': 'wandb'})
  with pytest.raises(trainer.ConfigError, match=r'jax-dsgd\[wandb\]'):
    trainer.run(config, tmp_path / 'run')
  assert not (tmp_path / 'run').exists()


def test_a_resume_within_a_second_keeps_the_earlier_events(
  tmp_path, monkeypatch
):
  monkeypatch.setattr('time.time', lambda: 1.8e9)
  for step in (0, 1):
    tracker = trackers.TensorBoard()
    tracker.start(str(tmp_path), {}, step)
    tracker.log(step + 1, {f'loss_{step}': 1.0})
    tracker.close()
  first, second = sorted(tmp_path.iterdir())
  assert b'loss_0' in first.read_bytes() and b'loss_1' in second.read_bytes()


def test_a_failed_write_of_events_reaches_the_run(tmp_path, monkeypatch):
  def full_disk(*args):
    raise OSError(errno.ENOSPC, 'No space left on device')

  tracker = trackers.TensorBoard()
  tracker.start(str(tmp_path), {}, 0)
  monkeypatch.setattr(
    'tensorboardX.record_writer.RecordWriter.write', full_disk
  )
  with pytest.raises(OSError, match='No space'):
    tracker.log(1, {'loss': 1.0})
  tracker.close()


def test_wandb_learns_that_a_run_has_failed(tmp_path, monkeypatch):
  service = mock.MagicMock(__spec__='wandb')
  monkeypatch.setitem(sys.modules, 'wandb', service)
  fields = {'tracker': {'name': 'wandb'}, 'algorithm.inner.learning_rate': 1e38}
  with pytest.raises(FloatingPointError):
    trainer.run(tiny.config(**fields), tmp_path)
  service.init().finish.assert_called_once_with(exit_code=1)

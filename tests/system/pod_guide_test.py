"""The path of docs/cluster.md works, with a tiny model and processes in place of slices."""

import json
import os
import pathlib
import re
import shutil
import signal
import subprocess
import sys
import time

import grain  # noqa: F401  flagsaver would delete the flags that a later import defines.
import jax
import pytest
from absl import flags
from absl.testing import flagsaver

from jax_dsgd.checkpoint import _files
from jax_dsgd.trainer.aot import pods
from jax_dsgd.trainer.cli import aot, command
from jax_dsgd.trainer.config import loading
from jax_dsgd.trainer.data.text import corpora, encoding
from jax_dsgd.trainer.results import metrics, trackers
from tests import object_store
from tests.project import manual_test
from tests.trainer import long_runs_test

ROOT = pathlib.Path(__file__).parents[2]
COMPILE, DRY_RUN, LAUNCH, RESUME, EXPORT = manual_test.commands(
  ROOT / 'docs' / 'cluster.md'
)
GUIDE = (ROOT / 'docs' / 'cluster.md').read_text()
BYTES = ['--config.dataset.tokenizer=bytes']  # They need no download.
TINY = BYTES + [
  f'--config.{name}={value}'
  for name, value in {
    'shards': 2,
    'steps': 20,
    'log_every': 2,
    'checkpoint_every': 10,
    'checkpoint_minutes': None,
    'eval_batches': 1,
    'sample_tokens': 0,
    'dataset.sequence_length': 4,
    'model': {'name': 'llama', 'width': 8, 'depth': 1, 'heads': 2},
  }.items()
]


class FailingStorage(trackers.Tracker):
  """Makes the commit of step 10 fail, on process 0 alone, and before the next log step."""

  def __init__(self):
    self.managers = []
    open_manager = _files.open_manager

    def open_and_keep(*args):
      self.managers.append(open_manager(*args))
      return self.managers[-1]

    _files.open_manager = open_and_keep
    _files.require_manifest = long_runs_test.failing_at(10)

  def log(self, step, metrics):
    manager = self.managers[-1]
    while manager.is_saving_in_progress() and not manager.failure:
      time.sleep(0.01)


@pytest.fixture
def jax_dsgd(tmp_path):
  """Returns a function that runs a command in a folder, which stands for the bucket."""
  (tmp_path / 'text').mkdir()
  (tmp_path / 'text' / 'a.txt').write_text('The ferry leaves at nine. ' * 999)

  def run(*words, status=0):
    words = [x.replace('gs://BUCKET', str(tmp_path)) for x in words]
    done = subprocess.run(
      [sys.executable, '-m', 'jax_dsgd.trainer', *words],
      env=os.environ | {'PYTHONPATH': str(ROOT)},
      cwd=tmp_path,
      stdout=subprocess.PIPE,
      stderr=subprocess.STDOUT,
      text=True,
      timeout=360,
    )
    assert done.returncode == status, done.stdout
    return done.stdout

  return run


def test_it_compiles(monkeypatch, capsys):
  monkeypatch.setattr(pods, 'devices', lambda *_: jax.devices())
  words, overrides = command.take_overrides([*COMPILE, *TINY])
  with flagsaver.flagsaver():
    command.parse_flags(words)
    aot.main(command.Choice(*loading.split(flags.FLAGS.config), overrides))
  assert 'resume' in capsys.readouterr().out


def test_the_dry_run_has_the_full_size(jax_dsgd, tmp_path):
  output = jax_dsgd(*DRY_RUN, *BYTES, '--config.dataset.path=')
  assert '4 workers on a mesh with 16 devices each' in output
  assert 'for more text, set --config.dataset.path' in output
  assert not (tmp_path / 'run').exists()


def test_the_job_restarts_after_every_transient_failure():
  """The first process of a container ignores its own SIGABRT, so `abort` ends in SIGSEGV."""
  codes = re.search(r'--restart-on-exit-codes=([\d,]+) --grace', GUIDE)[1]
  signals = signal.SIGABRT, signal.SIGKILL, signal.SIGSEGV, signal.SIGTERM
  assert {*map(int, codes.split(','))} == {1, *(128 + x for x in signals)}


def test_a_new_container_uses_the_tokens_of_the_dry_run(
  bucket, fuse, tmp_path, monkeypatch
):
  local, uploaded = re.search(r'rsync --recursive (\S+) (\S+)', GUIDE).groups()
  mounted = re.search(rf'--mount="{uploaded};(\S+?);rw', GUIDE)[1]
  assert f'--env=JAX_DSGD_CACHE={mounted} ' in GUIDE

  object_store.put(f'{bucket}/text/a.txt', b'The ferry leaves at nine. ' * 999)
  monkeypatch.setenv('HOME', str(tmp_path))
  for name in ('JAX_DSGD_CACHE', 'XDG_CACHE_HOME'):
    monkeypatch.delenv(name, raising=False)
  corpora.text(path=f'{bucket}/text')
  shutil.move(os.path.expanduser(local), fuse + mounted)

  monkeypatch.setenv('JAX_DSGD_CACHE', fuse + mounted)
  monkeypatch.delattr(encoding, '_encoded')
  corpora.text(path=f'{bucket}/text')


@pytest.mark.slow
@pytest.mark.multihost
def test_a_run_survives_its_storage_and_a_slice(jax_dsgd, tmp_path):
  two, three = (
    ['launch', f'--processes={x}', f'--devices={y}']
    for x, y in ((2, 4), (3, 2))
  )
  tracker = f'--config.tracker.name={__name__}:FailingStorage'
  output = jax_dsgd(*two, *LAUNCH, *TINY, tracker, status=1)
  assert 'step 12 is saved in its place' in output
  assert long_runs_test.saved(tmp_path / 'run') == [12]

  output = jax_dsgd(*three, *RESUME, *TINY)
  for shown in ('3 workers on a mesh', ' lr ', 'tokens/s', ' left'):
    assert shown in output
  lines = metrics.read(str(tmp_path / 'run'))
  assert [x['step'] for x in lines] == [*range(2, 21, 2)]
  assert lines[-1]['loss'] < lines[5]['loss'] < lines[0]['loss']

  jax_dsgd(*EXPORT)
  config = json.loads((tmp_path / 'my_model' / 'config.json').read_text())
  assert config['model_type'] == 'llama'

"""The command caches compilations and keeps freed memory; an import does neither."""

import os
import platform
import subprocess
import sys

import pytest

from jax_dsgd.actors._shared import connection

FAULTS = """
import resource, sys, threading
from jax_dsgd.trainer import start_up
from jax_dsgd.trainer.cli import train

if sys.argv[1:]:
  start_up.keep_freed_memory()

def work():
  for _ in range(2):
    before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
    block = bytes([1]) * (100 << 20)
    del block
  print(resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before)

thread = threading.Thread(target=work)
thread.start()
thread.join()
"""


def python(*words, **variables):
  inherited = ('GLIBC_', 'MALLOC_', 'JAX_COMPILATION', 'JAX_PERSISTENT')
  env = {x: y for x, y in os.environ.items() if not x.startswith(inherited)}
  return subprocess.run(
    [sys.executable, *map(str, words)],
    env=env | variables,
    capture_output=True,
    text=True,
    check=False,
  )


@pytest.mark.slow
@pytest.mark.skipif(platform.libc_ver()[0] != 'glibc', reason='needs glibc')
def test_freed_memory_is_kept_unless_the_user_tunes_the_allocator():
  assert int(python('-c', FAULTS, 'keep').stdout) < 20
  assert int(python('-c', FAULTS).stdout) >= 50  # Huge pages have 2 MB.
  assert int(python('-c', FAULTS, 'keep', MALLOC_ARENA_MAX='4').stdout) >= 50


@pytest.mark.slow
def test_a_resumed_run_loads_its_step_and_a_wrong_config_writes_nothing(
  tmp_path,
):
  workdir = tmp_path / 'run'

  def train(*fields):
    words = ['--config=digits:smoke', f'--workdir={workdir}', *fields]
    words.append('--config.algorithm.learning_rate=0.1')
    return python(
      '-m',
      'jax_dsgd.trainer',
      'train',
      *words,
      HOME=str(tmp_path),
      JAX_DEBUG_LOG_MODULES='jax._src.compiler',
    )

  assert train('--config.batch_size=-1').returncode == 78
  assert not workdir.exists()
  hit = "cache hit for 'jit_chunk'"
  first = train('--config.steps=20')
  assert (first.returncode, hit in first.stderr) == (0, False)
  assert list(tmp_path.glob('.cache/jax_dsgd/xla/jit_chunk*'))
  assert not list(workdir.rglob('jit_chunk*'))
  assert hit in train('--config.steps=40').stderr


def test_a_site_keeps_the_cache_in_its_own_home(monkeypatch):
  monkeypatch.setenv('HOME', '/home/driver')
  monkeypatch.setattr(
    type(connection.jax.config),
    'jax_compilation_cache_dir',
    '/home/driver/.cache/xla',
  )
  options = connection.jax_options()
  monkeypatch.setenv('HOME', '/home/site')
  taken = {}
  monkeypatch.setattr(connection.jax.config, 'update', taken.__setitem__)
  connection.take_over(options)
  assert taken['jax_compilation_cache_dir'] == '/home/site/.cache/xla'


CACHED = """
import sys
import jax
from jax_dsgd import processes
from jax_dsgd.trainer import start_up

processes.start()
start_up.cache_compilations(sys.argv[1].format(jax.process_index()))
jax.config.update('jax_persistent_cache_min_compile_time_secs', 0)
jax.monitoring.register_event_listener(lambda event, **_: print(event))
jax.jit(lambda x: x + 1)(1.0)
"""


@pytest.mark.slow
def test_an_entry_that_was_cut_short_is_replaced(tmp_path):
  python('-c', CACHED, tmp_path)
  (entry,) = tmp_path.glob('jit__lambda*-cache')
  entry.write_bytes(entry.read_bytes()[:50])
  python('-c', CACHED, tmp_path)
  assert 'cache_hits' in python('-c', CACHED, tmp_path).stdout


@pytest.mark.slow
@pytest.mark.multihost
@pytest.mark.parametrize('folder', ['shared', 'of_host{}'])
def test_processes_use_the_cache_only_if_they_share_it(folder, tmp_path):
  # As on accelerators, where all processes have the same keys
  keep_on = 'from jax_dsgd._internal import compilations\n'
  keep_on += 'compilations.turn_off_among_cpus = lambda: None\n'
  (tmp_path / 'program.py').write_text(keep_on + CACHED)
  launch = ['-m', 'jax_dsgd.trainer', 'launch', tmp_path / 'program.py']
  done = python(*launch, tmp_path / folder)
  assert done.returncode == 0, done.stdout
  is_shared = folder == 'shared'
  assert ('process 1 does not share' in done.stdout) != is_shared
  assert any(tmp_path.glob('*/jit__lambda*')) == is_shared

"""A parameter server on Ray trains, replays, and survives kills."""

import importlib.util
import os
import re
import signal
import subprocess
import sys
import time

import jax
import numpy as np
import pytest
from jax_dsgd.trainer.engines.ray import driver
from tests.trainer.engines.ray_test import CONFIG, ROOT, config

from jax_dsgd import simulation
from jax_dsgd.trainer.config import loading
from jax_dsgd.trainer.results import metrics
from jax_dsgd.trainer.tasks import traces

pytestmark = [
  pytest.mark.multihost,
  pytest.mark.skipif(
    importlib.util.find_spec('ray') is None, reason='the extra async: Ray'
  ),
]


class Command:
  """The command in a process of its own; its log is read as it grows."""

  def __init__(self, workdir, *flags):
    self.log = workdir.with_suffix('.log')
    command = [
      sys.executable,
      '-m',
      'experiments.servers.run',
      f'--workdir={workdir}',
    ]
    command += [
      f'--config={CONFIG}:dgs_smoke',
      '--config.checkpoint_every=20',
      *flags,
    ]
    cache = {'JAX_COMPILATION_CACHE_DIR': jax.config.jax_compilation_cache_dir}
    environment = (
      os.environ | cache | {'JAX_PERSISTENT_CACHE_MIN_COMPILE_TIME_SECS': '0.1'}
    )
    with self.log.open('w') as stream:
      self.process = subprocess.Popen(
        command,
        env=environment,
        cwd=ROOT,
        stdout=stream,
        stderr=subprocess.STDOUT,
      )

  def wait_for(self, pattern, after=0, seconds=180):
    """The first match that begins at or behind a place of the log."""
    end = time.monotonic() + seconds
    while time.monotonic() < end:
      if match := re.compile(pattern).search(self.log.read_text(), after):
        return match
      assert self.process.poll() is None, self.log.read_text()
      time.sleep(0.05)
    pytest.fail(f'no {pattern!r} within {seconds} s:\n{self.log.read_text()}')

  def end(self, seconds=90):
    return self.process.wait(seconds), self.log.read_text()

  def close(self):
    self.process.terminate()
    try:
      self.process.wait(10)
    except subprocess.TimeoutExpired:
      self.process.kill()
      self.process.wait()


@pytest.fixture
def commands(ray_on_loopback):
  started = []

  def start(*args):
    started.append(Command(*args))
    return started[-1]

  yield start
  for command in started:
    command.close()


@pytest.mark.slow
def test_a_killed_worker_comes_back_and_a_killed_server_resumes(
  tmp_path, commands
):
  workdir = tmp_path / 'run'
  first = commands(workdir, '--config.steps=100000')
  server = int(first.wait_for(r'the server is process (\d+)')[1])
  worker = first.wait_for(r'worker 1 is process (\d+)')
  os.kill(int(worker[1]), signal.SIGKILL)
  died = first.wait_for('worker 1 died, and is restarted')
  back = first.wait_for(r'worker 1 is process (\d+)', after=died.end())
  assert back[1] != worker[1]
  # The newest but one checkpoint is whole, and knows that the worker is back
  for _ in range(3):
    back = first.wait_for(r'push \d+/100000, restarts 1', after=back.end())
  os.kill(server, signal.SIGKILL)
  code, text = first.end()
  assert code == 1
  assert re.search(
    r"\nerror: the server died before it answered '\w+'; the same command", text
  )

  steps = 40 + max(map(int, re.findall(r'push (\d+)/', text)))
  second = commands(workdir, f'--config.steps={steps}')
  code, text = second.end()
  assert code == 0, text
  begins = int(re.search(r'starts at push (\d+)', text)[1])
  # The newest checkpoint that was whole
  assert begins in (steps - 40, steps - 60)

  settings = config(
    **{'steps': steps, 'checkpoint_every': 20, 'delays': (0.0, 0.02, 0.05)}
  )
  assert 'bit for bit' in driver.check(settings, str(workdir))
  trace = simulation.EventTrace.load(workdir / traces.FILE, workers=3)
  assert (
    trace.pushes.sum()
    == steps
    == metrics.finished(str(workdir), settings.to_dict())['steps']
  )
  lost = np.bincount(trace.worker[trace.pushes & ~trace.pulls], minlength=3)
  assert lost[1] == 2 and lost[[0, 2]].tolist() == [1, 1]
  counts = np.bincount(trace.worker[trace.pushes], minlength=3)
  assert counts[0] > counts[1] and counts[0] > counts[2] > 0
  durations = (trace.seconds - trace.started)[trace.pushes]
  slow = trace.worker[trace.pushes] == 2
  assert durations[slow].min() >= 0.05
  # Done already
  assert driver.run(settings, str(workdir), address='local')['steps'] == steps


def test_train_picks_ray_and_the_run_replays(tmp_path, ray_on_loopback):
  fields = {'workers': 2, 'local_steps': (1, 1), 'delays': (0.0, 0.0)}
  words = loading.as_flags('asynchronous', 'async_sgd_smoke', fields)
  done = subprocess.run(
    [
      sys.executable,
      '-m',
      'jax_dsgd.trainer',
      'train',
      *words,
      f'--workdir={tmp_path}',
    ],
    cwd=ROOT,
    capture_output=True,
    text=True,
    timeout=200,
  )
  assert '12 pushes in' in done.stdout, done.stderr
  assert 'bit for bit' in driver.check(
    config('async_sgd_smoke', **fields), str(tmp_path)
  )

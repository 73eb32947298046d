"""Kills one of four workers, and takes it back: how long do the others wait?

`python -m experiments.benchmarks.elastic` trains digits with local steps on four
processes, by `processes.elastic_steps`. On two cores, with another job beside
it, the three that are left noticed the death after 10 s, as `start(elastic=10)`
says, and trained again after 40 s. They went on while the fourth started, for 8 s,
and then waited for 34 s. Almost all of that is compilation, for the new number
of workers, by four processes on two cores: a first start takes as long. The loss
fell from 0.368 before the death to 0.343, 0.067 before the return, and 0.062.
"""

from __future__ import annotations

import os
import subprocess
import tempfile
import time

from absl import flags

from jax_dsgd import processes
from jax_dsgd.trainer.assembly import build
from jax_dsgd.trainer.cli import command, launch
from jax_dsgd.trainer.config import loading
from jax_dsgd.trainer.engines import spmd

_WORKER = flags.DEFINE_bool('worker', False, 'Run one of the processes.')
_WORKERS = 4
_STEPS = 20  # per call
_SECONDS = 10  # After which a silent process is left behind


def train() -> None:
  """What each process does: local SGD, on the workers that there are."""
  processes.start(elastic=_SECONDS)

  def build_program(workers):
    print(f'{time.time()} builds for {workers.count} workers', flush=True)
    config = loading.load('configs/digits.py').get_config('local_sgd')
    config.update(
      runtime='mesh',
      workers=workers.count,
      batch_size=32 * workers.count,
      log_every=_STEPS,
      steps=10**6,
    )
    loading.override(config, {'algorithm.learning_rate': 0.05})
    experiment = build.experiment(config, devices=[*workers.mesh.devices.flat])
    program = spmd.program(experiment)

    def advance(number, rows):
      batches = program.feed(number * _STEPS)
      return program.advance(rows, batches, _STEPS)

    return program.init(), advance

  for number, _, losses in processes.elastic_steps(build_program, 10**6):
    print(
      f'{time.time()} step {number * _STEPS}, {losses.shape[1]} workers, '
      f'loss {losses.mean():.3f}',
      flush=True,
    )
    time.sleep(0.1)


def watch(child: subprocess.Popen[str], workers: int, calls: int) -> None:
  """Shows what process 0 does until it has called some steps with so many workers."""
  begin = time.time()
  assert child.stdout is not None
  for line in child.stdout:
    seconds, _, text = line.partition(' ')
    if text.startswith(('builds', 'step')):
      calls -= f'{workers} workers, loss' in text
      print(f'{float(seconds) - begin:5.1f} s: {text}', end='', flush=True)
    if not calls:
      return


def main(_: list[str]) -> None:
  """Starts the processes, kills one, and starts it again."""
  if _WORKER.value:
    train()
    return
  with tempfile.TemporaryDirectory() as folder:
    os.environ['JAX_COMPILATION_CACHE_DIR'] = folder
    os.environ['JAX_PERSISTENT_CACHE_MIN_COMPILE_TIME_SECS'] = '0.1'
    command = ['experiments.benchmarks.elastic', '--worker']
    starts = launch.commands(command, processes=_WORKERS, devices=1)
    children = [start() for start in starts]
    try:
      print('four processes start')
      watch(children[0], _WORKERS, 5)
      print('one is killed')
      children[2].kill()
      watch(children[0], _WORKERS - 1, 5)
      print('it is started again')
      children.append(starts[2]())
      watch(children[0], _WORKERS, 5)
    finally:
      for child in children:
        child.kill()


if __name__ == '__main__':
  command.run_plain(main)

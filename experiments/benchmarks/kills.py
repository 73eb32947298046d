"""Kills a run on several processes again and again, and compares where it ends.

`python -m experiments.benchmarks.kills --kills=20` trains a small model on two
processes. At a random time it kills one of them with SIGKILL, waits until the
other has ended too, and gives the same command again. The last parameters must
be those of a run that nobody killed, bit for bit.

They were, after 20 kills, with the timeouts that `start` below sets. The other
process ended

* within 1 s after the death of process 0, which connects them (7 kills);
* within 9 s after that of process 1 in a step or a save, and named it (10 kills);
* after 21 s if one died before the roll call (2 kills);
* after 305 s, by a timeout of JAX, if one died later in its start (1 kill).

This took 11 minutes on two cores.
"""

from __future__ import annotations

import os
import random
import signal
import subprocess
import tempfile
import time

import jax
import numpy as np
from absl import flags, logging

from jax_dsgd import checkpoint
from jax_dsgd.trainer.assembly import build
from jax_dsgd.trainer.cli import command, launch
from jax_dsgd.trainer.config import loading
from jax_dsgd.trainer.engines import spmd
from jax_dsgd.trainer.results import metrics

_KILLS = flags.DEFINE_integer('kills', 20, 'How often a process is killed.')
_CONFIG = 'configs/digits.py'
_STEPS = 400
# What the runs change in the config; many checkpoints, so that kills hit them
_FIELDS = {
  'workers': 2,
  'steps': _STEPS,
  'log_every': 2,
  'eval_every': _STEPS,
  'checkpoint_every': 10,
}


def start(workdir: str) -> list[subprocess.Popen[str]]:
  """Starts the run, or continues it."""
  words = [
    'jax_dsgd.trainer',
    'train',
    f'--config={_CONFIG}:smoke',
    '--config.runtime=mesh',
    f'--workdir={workdir}',
    '--patience=60',
    '--initialization_timeout=20',
    '--heartbeat_timeout=10',
    *(f'--config.{name}={value}' for name, value in _FIELDS.items()),
  ]
  return launch.start(words, processes=2, devices=1)


def last_parameters(workdir: str) -> list[np.ndarray]:
  """Returns the parameters of all workers after the last step."""
  config = loading.load(_CONFIG).get_config('smoke')
  config.update(_FIELDS)
  like = spmd.program(build.experiment(config)).init()
  folder = os.path.join(workdir, 'checkpoints')
  with checkpoint.Checkpoints(folder) as checkpoints:
    rows = checkpoints.restore(like, _STEPS)
  return [np.asarray(x) for x in jax.tree.leaves(rows['params'])]


def _last_step(workdir: str) -> int:
  lines = metrics.read(workdir)
  return lines[-1]['step'] if lines else 0


def _kill_once(workdir: str, number: int, generator: random.Random) -> str:
  """Starts the run, kills one of its processes, and returns what happened."""
  begin = time.monotonic()
  before = _last_step(workdir)
  children = start(workdir)
  if number % 5 == 0:  # Some die while they start.
    time.sleep(generator.uniform(0, 10))
  else:  # Most die while they train or save.
    steps = generator.uniform(0, _STEPS / _KILLS.value)
    while _last_step(workdir) <= before + steps:
      if any(child.poll() is not None for child in children):
        break
      time.sleep(0.05)
    time.sleep(generator.uniform(0, 0.2))
  step = _last_step(workdir)
  victim = generator.randrange(len(children))
  children[victim].send_signal(signal.SIGKILL)

  killed = time.monotonic()
  texts = [child.communicate()[0] for child in children]
  waited = time.monotonic() - killed
  errors = [x for x in texts[1 - victim].splitlines() if x[:7] == 'error: ']
  return (
    f'process {victim} after {killed - begin:.0f} s, at step {step}; the other ended '
    f'{waited:.1f} s later: {errors[-1] if errors else "JAX ended it"}'
  )


def main(_: list[str]) -> None:
  """Prints how long each piece of the run took, and whether the end is the same."""
  logging.set_verbosity(logging.WARNING)
  generator = random.Random(0)
  with tempfile.TemporaryDirectory() as folder:
    # Every start after the first finds the compiled programs.
    os.environ['JAX_COMPILATION_CACHE_DIR'] = os.path.join(folder, 'cache')
    os.environ['JAX_PERSISTENT_CACHE_MIN_COMPILE_TIME_SECS'] = '0.1'
    whole = os.path.join(folder, 'whole')
    cut = os.path.join(folder, 'cut')
    begin = time.monotonic()
    for child in start(whole):
      child.communicate()
    print(f'without kills: {time.monotonic() - begin:.0f} s', flush=True)

    for number in range(1, _KILLS.value + 1):
      text = _kill_once(cut, number, generator)
      print(f'kill {number}: {text}', flush=True)
    for child in start(cut):
      print(child.communicate()[0].splitlines()[-1], flush=True)

    pairs = zip(last_parameters(whole), last_parameters(cut), strict=True)
    same = all(a.tobytes() == b.tobytes() for a, b in pairs)
    print(f'the last parameters are {"equal" if same else "DIFFERENT"}')


if __name__ == '__main__':
  command.run_plain(main)

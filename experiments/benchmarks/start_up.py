"""What `jax-dsgd train` gains from its compilation cache and from keeping freed memory.

  python -m experiments.benchmarks.start_up

It fine-tunes distilgpt2 for a few steps, and resumes that run twice: without the
cache and with glibc's own settings, and as the command does by default. This takes
four minutes and 9 GB.
"""

from __future__ import annotations

import json
import os
import resource
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from unittest import mock

import jax
import numpy as np
from absl import app, flags

from experiments.benchmarks import reporting
from experiments.records import Column
from jax_dsgd.trainer.cli import main as console
from jax_dsgd.trainer.engines import spmd

_STEPS = 6  # of each start; the first two are not timed
_COMPILING = '/jax/core/compile/backend_compile_duration'
_MEASURES = {
  'first_step': 'until the first step has ended (s)',
  'compilation': 'of which compilation (s)',
  'step': 'a later step (s)',
  'kernel': "the kernel's share of its CPU time, mostly page faults",
  'memory': 'peak memory (GB)',
}


def train_and_measure() -> None:
  """Runs the command of `sys.argv`, and prints the `_MEASURES` as JSON."""
  start = time.perf_counter()
  compilations = []
  steps = []
  found = {}
  advance = spmd.Engine.advance

  def count(event: str, duration_secs: float, **kwargs: str | int) -> None:
    compilations.append(duration_secs if event == _COMPILING else 0)

  def timed(*args) -> None:
    before = os.times()
    advance(*args)
    jax.block_until_ready(args[0].rows)
    steps.append(np.subtract(os.times(), before))
    found.setdefault('first_step', time.perf_counter() - start)
    found.setdefault('compilation', sum(compilations))

  jax.monitoring.register_event_duration_secs_listener(count)
  try:
    with mock.patch.object(spmd.Engine, 'advance', timed):
      console.main()
  except SystemExit as end:
    if end.code:
      raise
  user, system, _, _, seconds = np.mean(steps[2:], axis=0)
  peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024 / 1e9
  found |= {
    'step': seconds,
    'kernel': system / (user + system or 1),
    'memory': peak,
  }
  print(json.dumps(found))


def measure(
  config: str, workdir: str, steps: int, **variables: str
) -> dict[str, float]:
  """Returns the `_MEASURES` of one start, in a process of its own."""
  fields = {
    'steps': steps,
    'log_every': 1,
    'eval_batches': 1,
    'sample_tokens': 0,
  }
  program = f'from {__spec__.name} import train_and_measure as run; run()'
  words = ['train', f'--config={config}', f'--workdir={workdir}']
  words += [f'--config.{name}={value}' for name, value in fields.items()]
  tuned = ('GLIBC_TUNABLES', 'MALLOC_', 'JAX_COMPILATION', 'JAX_PERSISTENT')
  env = {x: y for x, y in os.environ.items() if not x.startswith(tuned)}
  output = subprocess.check_output(
    [sys.executable, '-c', program, *words], env=env | variables, text=True
  )
  return json.loads(output.splitlines()[-1])


def table(config: str) -> reporting.Table:
  """Returns one row per measure."""
  with tempfile.TemporaryDirectory() as workdir:
    measure(config, workdir, 3)
    # The second is glibc's default, and the command leaves a tuned allocator alone.
    without = {'JAX_ENABLE_COMPILATION_CACHE': 'false', 'MALLOC_PERTURB_': '0'}
    cold = measure(config, workdir, 3 + _STEPS, **without)
    warm = measure(config, workdir, 3 + 2 * _STEPS)
  rows = [
    {
      'Measure': title,
      Column('Without cache and allocator', '', '.2f'): cold[name],
      Column('With both', '', '.2f'): warm[name],
      Column('Ratio', '', '.2f'): warm[name] / (cold[name] or np.nan),
    }
    for name, title in _MEASURES.items()
  ]
  return reporting.Table(
    'start_up', 'start_up', rows, note=f'Restarts of `{config}`.'
  )


def main(argv: Sequence[str]) -> None:
  """Prints the table."""
  if len(argv) > 1:
    raise app.UsageError(f'unexpected arguments {argv[1:]}')
  table(flags.FLAGS.of).show()


if __name__ == '__main__':
  flags.DEFINE_string('of', 'finetune', 'The config, as for `train`.')
  app.run(reporting.recordable(main))

"""The first step and a later update of the six methods on a CPU, over `pmean` and AdamW.

  python -m experiments.benchmarks.cpu_updates --torch=.venv-torch/bin/python

The tree is that of a small GPT, with 76 leaves and 2.9 M parameters. Four devices share one core,
under `wrap_step`, and the gradients are given. Goals: `quantized_all_reduce` and `error_feedback`
start within 4.5 and 5 times plain's time, update within 2.2 times, and beat PyTorch's codec.
It takes six minutes.
"""

from __future__ import annotations

import json
import math
import os
import pathlib
import statistics
import subprocess
import time
from collections.abc import Callable, Sequence

import jax
import numpy as np
import optax
from absl import app, flags

import jax_dsgd
from experiments.benchmarks import reporting
from experiments.benchmarks.update_cases import AXIS, Shapes
from experiments.records import Column
from jax_dsgd import runtime, transforms
from jax_dsgd.trainer import start_up
from jax_dsgd.trainer.cli import command
from jax_dsgd.trainer.config import base

WORKERS = 4
PLAIN = 'plain'
_STEPS = 8  # per turn, which is one round of local steps


def gpt(width: int = 192, depth: int = 6) -> Shapes:
  """Returns the shapes of a GPT-2 with 1,000 tokens and 128 positions."""
  widths = [(1, 3), (1, 1), (1, 4), (4, 1)]
  kernels = [(width * x, width * y) for x, y in widths]
  layer = [*kernels, *(x[1:] for x in kernels), *[(width,)] * 4]
  return [(1000, width), (128, width), *layer * depth, (width,), (width,)]


def method(name: str) -> optax.GradientTransformation:
  """Returns a method around AdamW, or the plain all-reduce."""
  adamw = optax.adamw(1e-3)
  if name == PLAIN:
    return optax.chain(transforms.mean_over(AXIS), adamw)
  return getattr(jax_dsgd, name)(adamw, axis_name=AXIS)


def start(name: str, shapes: Shapes) -> tuple[float, Callable[[], float]]:
  """Returns the CPU seconds to trace and compile a step, and a function that times steps."""
  mesh = runtime.make_mesh(devices=jax.devices()[:WORKERS], workers=WORKERS)
  workers = runtime.on_mesh(mesh, AXIS)
  tx = workers.wrap_optimizer(method(name))

  def step(params, state, batch):
    updates, state = tx.update([x.mean(0) for x in batch], state, params)
    return optax.apply_updates(params, updates), state

  rng = np.random.default_rng(0)
  batch = [rng.standard_normal((WORKERS, *x), 'f4') for x in shapes]
  batch = jax.device_put(batch, jax.NamedSharding(mesh, jax.P(AXIS)))
  params = [np.ones(x, 'f4') for x in shapes]
  params = jax.device_put(params, jax.NamedSharding(mesh, jax.P()))
  carry = jax.block_until_ready([params, tx.init(params)])

  jax.clear_caches()
  before = time.process_time()
  program = jax.jit(workers.wrap_step(step), donate_argnums=(0, 1))
  compiled = program.lower(*carry, batch).compile()
  seconds = time.process_time() - before

  def seconds_per_step():
    before = time.process_time()
    for _ in range(_STEPS):
      carry[:] = jax.block_until_ready(compiled(*carry, batch))
    return (time.process_time() - before) / _STEPS

  return seconds, seconds_per_step


def in_torch(python: str, size: int) -> dict[str, float]:
  """Returns the seconds per step of `cpu_updates_torch`, run by a Python that has PyTorch."""
  script = pathlib.Path(__file__).with_name('cpu_updates_torch.py')
  words = [python, '-I', script, str(size), str(WORKERS)]
  done = subprocess.run(words, check=True, stdout=subprocess.PIPE)
  return json.loads(done.stdout)


def table(
  names: Sequence[str], shapes: Shapes, torch: str = '', compilations: int = 3
) -> reporting.Table:
  """Returns one row per method. Each figure is a median over turns."""
  names, size = [PLAIN, *names], sum(map(math.prod, shapes))
  start(PLAIN, shapes[:1])  # The compiler starts.
  starts, timers = {x: [] for x in names}, {}
  for name in names * compilations:
    seconds, timers[name] = start(name, shapes)
    starts[name].append(seconds)
  turns = [{x: timers[x]() for x in names} for _ in range(7)]
  first = {x: statistics.median(starts[x]) for x in names}
  later = {x: statistics.median(turn[x] for turn in turns) for x in names}
  peer = in_torch(torch, size) if torch else {}

  def nanoseconds(seconds):
    return seconds and seconds / size / WORKERS * 1e9

  rows = [
    {
      'Method': x,
      Column('Tracing and compilation', 's', '.1f'): first[x],
      Column('First step', '× plain', '.1f'): first[x] / first[PLAIN],
      Column('Update', 'ns per parameter', '.1f'): nanoseconds(later[x]),
      Column('Later step', '× plain', '.1f'): later[x] / later[PLAIN],
      Column('PyTorch', 'ns per parameter', '.1f'): nanoseconds(peer.get(x)),
    }
    for x in names
  ]
  words = 'cpu_updates --torch=.venv-torch/bin/python'
  return reporting.Table('cpu_updates', words, rows)


def main(argv: Sequence[str]) -> None:
  """Prints the table."""
  if len(argv) > 1:
    raise app.UsageError(f'unexpected arguments {argv[1:]}')
  if unknown := set(flags.FLAGS.methods) - set(base.CALLS):
    raise SystemExit(
      f'--methods must be among {list(base.CALLS)}, got {unknown}'
    )
  reporting.require(flags.FLAGS.torch, '--torch')
  start_up.keep_freed_memory()
  os.sched_setaffinity(0, {max(os.sched_getaffinity(0))})
  jax.config.update('jax_num_cpu_devices', WORKERS)
  table(flags.FLAGS.methods, gpt(), flags.FLAGS.torch).show()


if __name__ == '__main__':
  flags.DEFINE_list('methods', list(base.CALLS), 'Which methods to time.')
  flags.DEFINE_string('torch', '', 'A Python that has PyTorch, for the peer.')
  command.run_plain(reporting.recordable(main, free=['torch']))

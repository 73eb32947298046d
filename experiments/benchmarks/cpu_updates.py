"""The start and a later update of the six methods on a CPU, over optax alone.

  python -m experiments.benchmarks.cpu_updates --torch=.venv-torch/bin/python

Four devices share one core, and the gradients are given. The methods run under `wrap_step`, and
optax in a plain `jit` on the same mesh. A start includes `init`. It takes ten minutes.
"""

from __future__ import annotations

import collections
import json
import math
import os
import pathlib
import statistics
import subprocess
import time
from collections.abc import Callable, Sequence
from typing import NamedTuple

import jax
import numpy as np
import optax
from absl import app, flags

import jax_dsgd
from experiments.benchmarks import reporting
from experiments.benchmarks.update_cases import AXIS, Shapes
from experiments.records import Column
from jax_dsgd import runtime
from jax_dsgd.trainer import start_up
from jax_dsgd.trainer.cli import command
from jax_dsgd.trainer.config import base

WORKERS = 4
PLAIN = 'optax'
TAUGHT = 'quantized_all_reduce', 'error_feedback', 'local_steps'
_STEPS = 8  # per turn, which is one round of local steps


def gpt(width: int = 192, depth: int = 6) -> Shapes:
  """Returns the shapes of a GPT-2 with 1,000 tokens and 128 positions."""
  widths = [(1, 3), (1, 1), (1, 4), (4, 1)]
  kernels = [(width * x, width * y) for x, y in widths]
  layer = [*kernels, *(x[1:] for x in kernels), *[(width,)] * 4]
  return [(1000, width), (128, width), *layer * depth, (width,), (width,)]


def resnet18(width: int = 32) -> Shapes:
  """Returns the shapes of a ResNet-18 of half the usual width, for ten classes."""
  kernels, inputs = [(3, 3, 3, width)], width
  for outputs in (width << block // 2 for block in range(8)):
    kernels += [(3, 3, inputs, outputs), (3, 3, outputs, outputs)]
    kernels += [(1, 1, inputs, outputs)] * (inputs != outputs)
    inputs = outputs
  layers = [x for kernel in kernels for x in (kernel, kernel[3:], kernel[3:])]
  return [*layers, (inputs, 10), (10,)]


class Case(NamedTuple):
  """A tree, its optimizer, and the methods that are timed on it."""

  shapes: Shapes
  optimizer: optax.GradientTransformation
  methods: Sequence[str] = TAUGHT


_ADAMW = optax.adamw(1e-3)
CASES = {
  'GPT, AdamW': Case(
    gpt(), _ADAMW, [*TAUGHT, *(x for x in base.CALLS if x not in TAUGHT)]
  ),
  'ResNet-18, SGD': Case(resnet18(), optax.sgd(0.01, 0.9)),
  'table, AdamW': Case([(50257, 64), (64, 64), (64,), (64, 2), (2,)], _ADAMW),
}


def method(name: str, case: str = 'GPT, AdamW') -> optax.GradientTransformation:
  """Returns a method around the optimizer of a case."""
  return getattr(jax_dsgd, name)(CASES[case].optimizer, axis_name=AXIS)


def start(name: str, case: str) -> tuple[float, Callable[[], float]]:
  """Returns the CPU seconds of `init`, tracing and compilation, and a function that times steps."""
  mesh = runtime.make_mesh(devices=jax.devices()[:WORKERS], workers=WORKERS)
  workers = runtime.on_mesh(mesh, AXIS)
  shapes, tx, _ = CASES[case]
  rng = np.random.default_rng(0)
  batch = [rng.standard_normal((WORKERS, *x), 'f4') for x in shapes]
  batch = jax.device_put(batch, jax.NamedSharding(mesh, jax.P(AXIS)))
  replicated = jax.NamedSharding(mesh, jax.P())
  params = jax.device_put([np.full(x, 0.1, 'f4') for x in shapes], replicated)

  def step(params, state, batch):
    updates, state = tx.update([x.mean(0) for x in batch], state, params)
    return optax.apply_updates(params, updates), state

  jax.clear_caches()
  before = time.process_time()
  if name == PLAIN:
    init, program = jax.jit(tx.init, out_shardings=replicated), step
  else:
    tx = workers.wrap_optimizer(method(name, case))
    init, program = tx.init, workers.wrap_step(step)
  carry = jax.block_until_ready([params, init(params)])
  lowered = jax.jit(program, donate_argnums=(0, 1)).lower(*carry, batch)
  compiled = lowered.compile()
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


def rows(case: str, methods: Sequence[str], torch: str) -> list[reporting.Row]:
  """Returns the rows of one case. Optax starts before each method, and its median counts."""
  shapes, optimizer, names = CASES[case]
  size = sum(map(math.prod, shapes))
  starts, timers = collections.defaultdict(list), {}
  for name in (y for x in names if x in methods for y in (PLAIN, x)):
    seconds, timers[name] = start(name, case)
    starts[name].append(seconds)
  turns = [{x: timer() for x, timer in timers.items()} for _ in range(7)]
  first = {x: statistics.median(starts[x]) for x in timers}
  later = {x: statistics.median(turn[x] for turn in turns) for x in timers}
  peer = in_torch(torch, size) if torch and optimizer is _ADAMW else {}
  return [
    {
      'Method': x,
      'Tree': case,
      Column('Start', 's', '.1f'): first[x],
      Column('Start', '× optax', '.1f'): first[x] / first[PLAIN],
      Column('Update', 'ns per parameter', '.1f'): later[x]
      / size
      / WORKERS
      * 1e9,
      Column('Update', '× optax', '.1f'): later[x] / later[PLAIN],
      Column('PyTorch', '× optax', '.1f'): peer[x] / later[PLAIN]
      if x in peer
      else None,
    }
    for x in timers
  ]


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
  start(PLAIN, next(iter(CASES)))  # The compiler starts.
  options = flags.FLAGS.methods, flags.FLAGS.torch
  found = [row for case in CASES for row in rows(case, *options)]
  words = 'cpu_updates --torch=.venv-torch/bin/python'
  reporting.Table('cpu_updates', words, found).show()


if __name__ == '__main__':
  flags.DEFINE_list('methods', list(base.CALLS), 'Which methods to time.')
  flags.DEFINE_string('torch', '', 'A Python that has PyTorch, for the peer.')
  command.run_plain(reporting.recordable(main, free=['torch']))

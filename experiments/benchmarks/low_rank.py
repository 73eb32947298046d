"""Cost of PowerSGD's mean on one core, compared with a plain copy of the gradients.

  python -m experiments.benchmarks.low_rank

The benchmark measures one step of `low_rank_mean` with a residual and a donated
state, on the leaves of a ResNet-18 and of a GPT with 6 layers of width 512. The
`speed over a copy` compares its speed, in gradient bytes per second, with
`numpy.copyto` in the same run. Goal: 0.08 at rank 4. It measures the arithmetic
of one worker; nothing is sent.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from absl import app, flags

from experiments.benchmarks import reporting, timing
from experiments.records import Column
from jax_dsgd import ledger, memories, runtime, transforms

Shapes = dict[str, tuple[int, ...]]


class Row(NamedTuple):
  """The measurements of one model."""

  gradient_bytes: int
  sent_bytes: int  # per step, by one of several workers
  seconds: float
  copy_seconds: float


def resnet18() -> Shapes:
  """Returns convolutions [height, width, in, out], scales and biases of norms, and the head."""
  shapes: Shapes = {'stem': (7, 7, 3, 64)}
  width = 64
  for stage, out in enumerate((64, 128, 256, 512)):
    for block in range(2):
      name = f'stage{stage}_block{block}'
      shapes[f'{name}_conv0'] = (3, 3, width, out)
      shapes[f'{name}_conv1'] = (3, 3, out, out)
      if width != out:
        shapes[f'{name}_shortcut'] = (1, 1, width, out)
      for norm in range(2):
        shapes[f'{name}_norm{norm}_scale'] = (out,)
        shapes[f'{name}_norm{norm}_bias'] = (out,)
      width = out
  return shapes | {'head_kernel': (512, 1000), 'head_bias': (1000,)}


def gpt(depth: int = 6, width: int = 512, vocabulary: int = 8192) -> Shapes:
  """Returns embeddings, and for each layer attention, an MLP of four times the width, and norms."""
  shapes: Shapes = {'embedding': (vocabulary, width)}
  for layer in range(depth):
    shapes |= {
      f'layer{layer}_qkv': (width, 3 * width),
      f'layer{layer}_out': (width, width),
      f'layer{layer}_up': (width, 4 * width),
      f'layer{layer}_down': (4 * width, width),
      f'layer{layer}_norm0': (width,),
      f'layer{layer}_norm1': (width,),
    }
  return shapes


def measure(shapes: Shapes, rank: int, rounds: int) -> Row:
  """Measures one step, and a copy of the same gradients."""
  rng = np.random.default_rng(0)
  # One row per worker, and there is one worker.
  host = {
    name: rng.normal(size=(1, *shape)).astype(np.float32)
    for name, shape in shapes.items()
  }
  tx = transforms.low_rank_mean(
    rank, axis_name='workers', memory=memories.residual()
  )

  # The step, whose state replaces the one before.
  worker = runtime.emulate(1)
  gradients = jax.tree.map(jnp.asarray, host)
  state = worker.spmd(tx.init)(gradients)
  step = jax.jit(worker.spmd(tx.update), donate_argnums=1)

  def run_step() -> Any:
    nonlocal state
    updates, state = step(gradients, state)
    return updates, state

  # The copy, into arrays that exist.
  target = {name: np.empty_like(x) for name, x in host.items()}

  def copy() -> None:
    for name, x in host.items():
      np.copyto(target[name], x)

  seconds, copy_seconds = timing.fastest(run_step, copy, repeats=rounds)
  return Row(
    gradient_bytes=ledger.payload_bytes(host),
    sent_bytes=bytes_per_step(tx, shapes),
    seconds=seconds,
    copy_seconds=copy_seconds,
  )


def bytes_per_step(tx: optax.GradientTransformation, shapes: Shapes) -> int:
  """Returns the bytes that one of two workers sends in a step."""
  workers = runtime.emulate(2)

  def state_after_step() -> Any:
    gradients = {name: jnp.zeros((2, *shape)) for name, shape in shapes.items()}
    _, state = workers.spmd(tx.update)(
      gradients, workers.spmd(tx.init)(gradients)
    )
    return state

  return int(np.max(ledger.bytes_sent(jax.jit(state_after_step)())))


def main(argv: Sequence[str]) -> None:
  """Prints one line per model."""
  if len(argv) > 1:
    raise app.UsageError(f'unexpected arguments {argv[1:]}')
  rows = []
  for name, shapes in {'resnet18': resnet18(), 'gpt 6x512': gpt()}.items():
    row = measure(shapes, flags.FLAGS.rank, flags.FLAGS.rounds)
    rows.append(
      {
        'model': name,
        Column('gradient', 'MB', '.1f', 1e-6): row.gradient_bytes,
        Column('sent', 'MB', '.3f', 1e-6): row.sent_bytes,
        Column('step', 'ms', '.1f', 1e3): row.seconds,
        reporting.Detail('speed', 'GB/s', '.2f', 1e-9): row.gradient_bytes
        / row.seconds,
        Column('speed over a copy', '', '.3f'): row.copy_seconds / row.seconds,
      }
    )
  note = f'At rank {flags.FLAGS.rank}.'
  reporting.Table('low_rank', 'low_rank', rows, note=note).show()


if __name__ == '__main__':
  flags.DEFINE_integer('rank', 4, 'Rank of the factors.')
  flags.DEFINE_integer(
    'rounds', 7, 'Number of measurements; the fastest counts.'
  )
  os.sched_setaffinity(0, {0})  # one core; before JAX makes its threads
  app.run(reporting.recordable(main))

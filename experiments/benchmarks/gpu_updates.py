"""Whole updates for eight H100s, over `pmean` and AdamW ("plain"), from AOT compilation.

  python -m experiments.benchmarks.gpu_updates
  python -m experiments.benchmarks.gpu_updates --compilation

No GPU is needed, only JAX's CUDA plugin: see docs/gpus.md. experiments/benchmarks/README.md
explains the columns. It takes about ten minutes.
"""

from __future__ import annotations

import functools
import os
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from absl import app, flags

import jax_dsgd
from experiments.benchmarks import llama, reporting, update_cases
from experiments.benchmarks.update_cases import AXIS, TREES, Shapes
from experiments.records import Column
from jax_dsgd import runtime, transforms
from jax_dsgd.trainer.aot import gpus, launches, pods, schedule
from jax_dsgd.trainer.cli import command
from jax_dsgd.trainer.config import base

WORKERS = 8
_ADAMW = optax.adamw(1e-3)
_CLIPPED = optax.chain(optax.clip_by_global_norm(1.0), _ADAMW)
METHODS: dict[str, Callable[[], optax.GradientTransformation]] = {
  **{
    f'dsgd.{x}': functools.partial(getattr(jax_dsgd, x), _ADAMW, axis_name=AXIS)
    for x in base.CALLS
  },
  'dsgd.error_feedback, SGD': lambda: jax_dsgd.error_feedback(
    optax.sgd(0.1, 0.9), axis_name=AXIS
  ),
  'dsgd.error_feedback, clipped': lambda: jax_dsgd.error_feedback(
    _CLIPPED, axis_name=AXIS
  ),
}
_ALL = METHODS | update_cases.METHODS
# The methods whose compilation is timed, and the model, which has 147 leaves
_TIMED = ('error_feedback',)
_LLAMA = llama.Llama(
  1024, depth=16, mlp_width=3072, kv_width=512, vocabulary=512
)


def compiled(
  tx: optax.GradientTransformation,
  shapes: Shapes,
  gradient: Callable[[Any, Any], Any],
  gpu: str = 'h100',
) -> jax.stages.Compiled:
  """Compiles the program of `lowered`."""
  return lowered(tx, shapes, gradient, gpu).compile()


def lowered(
  tx: optax.GradientTransformation,
  shapes: Shapes,
  gradient: Callable[[Any, Any], Any],
  gpu: str = 'h100',
) -> jax.stages.Lowered:
  """Lowers a step on hosts with one GPU each.

  Args:
    tx: the method.
    shapes: those of the parameters.
    gradient: from the parameters and an argument like them to the gradient.
    gpu: its kind.
  """
  devices = pods.devices(f'{gpu}:1', WORKERS)
  mesh = runtime.make_mesh(devices=devices, workers=WORKERS)
  workers = runtime.on_mesh(mesh, AXIS)
  tx = optax.with_extra_args_support(tx)

  def step(params, state, given):
    gradients, grad_fn = transforms.gradients_of(
      lambda params: gradient(params, given), params
    )
    updates, state = tx.update(gradients, state, params, grad_fn=grad_fn)
    return optax.apply_updates(params, updates), state

  params = workers.place(
    [jax.ShapeDtypeStruct((WORKERS, *x), jnp.float32) for x in shapes]
  )
  program = jax.jit(workers.spmd(step), donate_argnums=(0, 1))
  with jax.sharding.use_abstract_mesh(mesh.abstract_mesh):
    traced = program.trace(params, workers.init(tx, params), params)
  return traced.lower()


@functools.cache
def update(method: str, tree: str, gpu: str = 'h100') -> list[launches.Launch]:
  """Returns the launches of an update with given gradients."""
  program = compiled(_ALL[method](), TREES[tree], lambda _, x: x, gpu)
  return launches.read(program.as_text() or '')


def traffic(method: str, tree: str) -> float:
  """Returns the bytes that an update moves through memory, over plain's."""
  own, plain = (launches.traffic(update(x, tree)) for x in (method, 'plain'))
  return own / plain


class Overlap(NamedTuple):
  """Shares of the backward pass's products, in an MLP with separate matrices."""

  scheduled: float  # after the first message
  possible: float  # that the first message does not depend on


def overlap(method: str, *, layers: int = 8, width: int = 4096) -> Overlap:
  """Returns how much of the backward pass can run while the first message travels."""

  def loss(params, given):
    x = given[0]
    for matrix in params:
      x = jnp.tanh(x @ matrix)
    return x.sum()

  shapes = [(width, width)] * layers
  program = compiled(_ALL[method](), shapes, jax.grad(loss))
  text = program.as_text() or ''
  found = launches.read(text)
  first = [x.kind for x in found].index('message')
  backward = [
    (i, x.instruction.name)
    for i, x in enumerate(found)
    if x.kind == 'product' and 'transpose(jvp' in x.instruction.line
  ]
  whole = schedule.read(text)
  # A message in a loop waits for all that the loop takes.
  outside = {x.name for x in whole.computations[whole.entry]}
  starts = [x.instruction.name for x in found[: first + 1]]
  needed = {[x for x in starts if x in outside][-1]}
  for x in reversed(whole.computations[whole.entry]):
    if x.name in needed:
      needed.update(x.operands)
  return Overlap(
    scheduled=sum(i > first for i, _ in backward) / len(backward),
    possible=sum(x not in needed for _, x in backward) / len(backward),
  )


def table() -> reporting.Table:
  """Returns one row per method."""
  rows = []
  for method in METHODS:
    layer = update(method, 'gpt2_layer')
    shares = overlap(method)
    row = {
      'Method': method,
      Column('Memory traffic, large', '× plain', '.2f'): traffic(
        method, 'large'
      ),
      Column('Memory traffic, gpt2_layer', '× plain', '.2f'): traffic(
        method, 'gpt2_layer'
      ),
      Column('Kernels', '', '.0f'): launches.count(layer, 'kernel', 'product'),
      Column('Host waits', '', '.0f'): launches.count(layer, 'wait'),
      Column('Overlap, scheduled', '', '.2f'): shares.scheduled,
      reporting.Detail('Overlap, possible', '', '.2f'): shares.possible,
    }
    print(*row.values(), flush=True)
    rows.append(row)
  return reporting.Table('gpu_methods', 'gpu_updates', rows, 'compiled')


def _llama_step(method: str | None, depth: int) -> jax.stages.Lowered:
  """Lowers the README's step for a Llama without a scan, with clipping and AdamW."""
  devices = pods.devices('h100:1', WORKERS)
  mesh = runtime.make_mesh(devices=devices, workers=WORKERS)
  params, _ = llama.shapes(_LLAMA._replace(depth=depth))
  layer = jax.tree.map(lambda x: x.update(shape=x.shape[1:]), params['layers'])
  params['layers'] = [layer] * depth
  tx = _CLIPPED

  def step(params, state, batch):
    grads = jax.grad(llama.loss)(params, None, batch)
    updates, state = tx.update(grads, state, params)
    return optax.apply_updates(params, updates), state

  whole, rows = (jax.NamedSharding(mesh, x) for x in (jax.P(), jax.P(AXIS)))
  pinned = whole, rows if method else whole
  if method:
    workers = runtime.on_mesh(mesh, AXIS)
    tx = workers.wrap_optimizer(getattr(jax_dsgd, method)(tx, axis_name=AXIS))
    step = workers.wrap_step(step)
  program = jax.jit(
    step,
    in_shardings=(*pinned, rows),
    out_shardings=pinned,
    donate_argnums=(0, 1),
  )
  batch = jax.ShapeDtypeStruct((2 * WORKERS, 1025), 'int32')
  with jax.sharding.use_abstract_mesh(mesh.abstract_mesh):
    return program.trace(params, jax.eval_shape(tx.init, params), batch).lower()


def compilation_table() -> reporting.Table:
  """Returns the CPU time to a whole model's first step over plain's, with that of the assembler."""

  def seconds(method, depth=_LLAMA.depth):
    jax.clear_caches()
    start = sum(os.times()[:4])
    with gpus.with_cudnn(gpus.GPUS['h100']):
      _llama_step(method, depth).compile()
    return sum(os.times()[:4]) - start

  seconds(None, depth=1)  # The compiler starts.
  plain = seconds(None)
  times = {name: seconds(name) for name in _TIMED}
  rows = [
    {
      'Method': name,
      Column('Tracing and compilation', '× plain', '.1f'): times[name] / plain,
      Column('CPU time', 's', '.0f'): times[name],
    }
    for name in _TIMED
  ]
  return reporting.Table('gpu_compilation', 'gpu_updates --compilation', rows)


def main(argv: Sequence[str]) -> None:
  """Prints the table of the updates, or that of compilation."""
  if len(argv) > 1:
    raise app.UsageError(f'unexpected arguments {argv[1:]}')
  table_of = compilation_table if flags.FLAGS.compilation else table
  table_of().show()


if __name__ == '__main__':
  flags.DEFINE_bool('compilation', False, 'Only time the compilation.')
  command.run_plain(reporting.recordable(main, free=['compilation']))

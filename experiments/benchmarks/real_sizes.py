"""A user's step under `wrap_step` with each method, for Llamas of 8B and 70B on H100s.

  python -m experiments.benchmarks.real_sizes --workdir=runs/real_sizes

No GPU is needed, only JAX's CUDA plugin: see docs/gpus.md. README.md in this folder
explains the columns.
It takes up to an hour, and the same command resumes.
"""

from __future__ import annotations

import contextlib
import json
import pathlib
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import optax
from absl import app, flags

import jax_dsgd
from experiments import programs
from experiments.benchmarks import llama, reporting
from experiments.records import Column
from jax_dsgd import runtime, transforms
from jax_dsgd.trainer.aot import gpus, memory, pods, work
from jax_dsgd.trainer.cli import command
from jax_dsgd.trainer.config import base

WORKERS = 4
DENSE = 'dense'  # the same step without the library
OPTIMIZERS = {'AdamW': optax.adamw, 'Muon': transforms.muon_adamw}
_HOST = 8  # GPUs


class Size(NamedTuple):
  """A Llama, the GPUs of one worker, and the tokens of each GPU."""

  model: llama.Llama
  shards: int = _HOST
  tokens: int = 4096


_8B = llama.Llama(width=4096, depth=32, mlp_width=14_336)
SIZES = {
  '8B': Size(_8B),
  '8B, LoRA': Size(_8B._replace(rank=16)),
  '70B': Size(llama.Llama(width=8192, depth=80, mlp_width=28_672), shards=64),
}
# The size, the optimizer and the method of each row
CASES = [
  *(('8B', x, method) for x in OPTIMIZERS for method in (DENSE, *base.CALLS)),
  *(('8B, LoRA', 'AdamW', x) for x in (DENSE, 'error_feedback')),
  *(('70B', 'AdamW', x) for x in (DENSE, 'error_feedback', 'compression')),
]


class Cost(NamedTuple):
  """What one GPU needs for a step, in bytes and FLOP. `between` includes a whole round."""

  held: int
  temporary: int
  between: float
  average: float  # between workers, per step
  ledger: float
  inside: float
  flops: float


def cost(size: Size, optimizer: str, method: str) -> Cost:
  """Compiles the step of a method with its defaults."""
  with on_h100s(size) as mesh:
    traced = trace(size, OPTIMIZERS[optimizer](1e-3), method, mesh)
    return cost_of(traced, size.shards)


@contextlib.contextmanager
def on_h100s(size: Size) -> Iterator[jax.sharding.Mesh]:
  """Yields a mesh of GPUs that need not exist, for which programs are then compiled."""
  per_host = min(size.shards, _HOST)
  chips = pods.devices(f'h100:{per_host}', WORKERS * size.shards // per_host)
  mesh = runtime.make_mesh(devices=chips, workers=WORKERS, fsdp=size.shards)
  with (
    gpus.with_cudnn(gpus.GPUS['h100']),
    jax.sharding.use_abstract_mesh(mesh.abstract_mesh),
  ):
    yield mesh


def program(size: str, optimizer: str, method: str) -> str:
  """Returns the hash of a case; '' for a dense one."""
  if method == DENSE:
    return ''
  tx = getattr(jax_dsgd, method)(
    OPTIMIZERS[optimizer](1e-3), axis_name='workers'
  )
  return programs.of_wrapped_step(tx, WORKERS, SIZES[size].shards, 'cuda')


def cost_of(traced: jax.stages.Traced, shards: int) -> Cost:
  """Compiles a step for workers of so many GPUs."""
  lowered = traced.lower()
  sizes = memory.of(lowered.compile())
  audit = runtime.Audit.of(lowered, 'workers')
  between = sum(audit.between)
  average = (
    audit.dense / audit.saving if audit.dense and audit.saving else between
  )
  return Cost(
    held=sizes.held,
    temporary=sizes.temporary,
    between=between / shards,
    average=average / shards,
    ledger=sum(audit.ledger or ()) / shards,
    inside=sum(audit.inside) / shards,
    flops=work.flops(traced.jaxpr.jaxpr, platform='cuda') / (WORKERS * shards),
  )


def trace(
  size: Size,
  tx: optax.GradientTransformation,
  method: str,
  mesh: jax.sharding.Mesh,
  **options: Any,
) -> jax.stages.Traced:
  """Traces the step of the README, whose shardings are pinned."""

  def step(params, state, batch, frozen):
    grads = jax.grad(llama.loss)(params, frozen, batch)
    updates, state = tx.update(grads, state, params)
    return optax.apply_updates(params, updates), state

  def sharded(tree):
    return jax.tree.map_with_path(
      lambda path, x: jax.NamedSharding(mesh, llama.spec(path, x)),
      tree,
    )

  params, frozen = llama.shapes(size.model)
  if method == DENSE:
    state = jax.eval_shape(tx.init, params)
    pinned = sharded((params, state))
  else:
    workers = runtime.on_mesh(mesh, 'workers')
    tx = getattr(jax_dsgd, method)(tx, axis_name='workers', **options)
    tx = workers.wrap_optimizer(tx, specs=sharded(params))
    step = workers.wrap_step(step)
    state = jax.eval_shape(tx.init, params)
    pinned = workers.shard_rows((sharded(params), None), (params, state))

  by_example = jax.NamedSharding(mesh, jax.P(mesh.axis_names))
  return jax.jit(
    step,
    in_shardings=(*pinned, by_example, sharded(frozen)),
    out_shardings=pinned,
    donate_argnums=(0, 1),
  ).trace(
    params,
    state,
    jax.ShapeDtypeStruct((mesh.size, size.tokens + 1), 'int32'),
    frozen,
  )


def table(costs: Mapping[tuple[str, str, str], Cost]) -> reporting.Table:
  """Returns one row per case."""
  rows = []
  for (size, optimizer, method), x in costs.items():
    dense = costs[size, optimizer, DENSE]
    row = {
      'Model, optimizer and method': f'{size}: {optimizer}, {method}',
      Column('Memory', 'GB', '.1f'): (x.held + x.temporary) / 1e9,
      reporting.Detail('Held', 'GB', '.1f'): x.held / 1e9,
      Column('Between workers', 'MB', '.4g'): x.average / 1e6,
      reporting.Detail('With a round', 'MB', '.4g'): x.between / 1e6,
      reporting.Detail('Ledger', 'MB', '.4g'): x.ledger / 1e6,
      Column('Times fewer than dense', '', '.1f'): dense.average / x.average,
      Column('Inside a worker', 'GB', '.1f'): x.inside / 1e9,
      Column('Matrix products', 'TFLOP', '.0f'): x.flops / 1e12,
    }
    rows.append(row)
  return reporting.Table(
    'real_sizes',
    'real_sizes --workdir=runs/real_sizes',
    rows,
    'compiled',
    note='Per H100 and step.',
  )


def main(argv: Sequence[str]) -> None:
  """Compiles what the workdir does not have of today's programs, and prints the table."""
  if len(argv) > 1:
    raise app.UsageError(f'unexpected arguments {argv[1:]}')
  folder = pathlib.Path(flags.FLAGS.workdir)
  folder.mkdir(parents=True, exist_ok=True)
  costs = {}
  for case in CASES:
    size, optimizer, method = case
    name = ' '.join([*case, program(*case)]).strip()
    file = folder / f'{name}.json'
    if not file.exists():
      file.write_text(json.dumps(cost(SIZES[size], optimizer, method)))
      print(*case, flush=True)
    costs[case] = Cost(*json.loads(file.read_text()))
  table(costs).show()


if __name__ == '__main__':
  flags.mark_flag_as_required('workdir')
  command.run_plain(reporting.recordable(main, free=['workdir']))

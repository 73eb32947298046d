"""The trainer's step with the five methods, for Llamas of 8B and 70B on H100s.

  python -m experiments.benchmarks.real_sizes --workdir=runs/real_sizes

No GPU is needed, only JAX's CUDA plugin: see docs/gpus.md, which explains the columns.
It takes about 15 minutes, and the same command resumes.
"""

from __future__ import annotations

import json
import pathlib
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from absl import app, flags

from experiments.benchmarks import reporting
from experiments.records import Column
from jax_dsgd import runtime, trainer
from jax_dsgd.trainer.aot import gpus, memory, pods, work
from jax_dsgd.trainer.assembly import build
from jax_dsgd.trainer.cli import command
from jax_dsgd.trainer.config import base
from jax_dsgd.trainer.engines import spmd

WORKERS = 4
DENSE = 'data_parallel'
OPTIMIZERS = {'AdamW': 'adamw', 'Muon': 'muon_adamw'}
_HOST = 8  # GPUs


class Size(NamedTuple):
  """The options of a Llama, the GPUs of one worker, and the tokens of each GPU."""

  model: Mapping[str, Any]
  shards: int = _HOST
  tokens: int = 4096


_LLAMA_3 = {'kv_heads': 8, 'vocabulary': 128_256, 'tied': False}
_8B = _LLAMA_3 | {'width': 4096, 'depth': 32, 'heads': 32, 'mlp_width': 14_336}
_70B = _LLAMA_3 | {'width': 8192, 'depth': 80, 'heads': 64, 'mlp_width': 28_672}
SIZES = {
  '8B': Size(_8B),
  '8B, LoRA': Size(_8B | {'lora_rank': 16}),
  '70B': Size(_70B, shards=64),
}
# The size, the optimizer and the method of each row
CASES = [
  *(
    (size, optimizer, method)
    for size in ('8B', '8B, LoRA')
    for optimizer in OPTIMIZERS
    for method in (DENSE, *base.METHODS)
  ),
  *(('70B', 'AdamW', x) for x in (DENSE, 'error_feedback', 'compression')),
]


class Cost(NamedTuple):
  """What one GPU needs for a step that exchanges, in bytes and FLOP."""

  held: int
  temporary: int
  between: float
  ledger: float
  inside: float
  flops: float


def cost(size: Size, optimizer: str, method: str) -> Cost:
  """Compiles the step of a method with its defaults."""
  devices = WORKERS * size.shards
  fields = {'dataset.sequence_length': size.tokens}
  config = trainer.load_config('pretrain:data_parallel', fields)
  config.update(runtime='mesh', workers=WORKERS, shards=size.shards)
  config.batch_size = devices
  config.no_decay = None
  config.model = {'name': 'llama', 'dtype': 'bfloat16', 'remat': True} | dict(
    size.model
  )
  inner = {'name': OPTIMIZERS[optimizer], 'learning_rate': 1e-3}
  argument = 'optimizer' if method in base.METHODS else 'inner'
  config.algorithm = {'name': method, argument: inner}

  chips = pods.devices(f'h100:{_HOST}', -(-devices // _HOST))
  experiment = build.experiment(config, devices=chips)
  with gpus.with_cudnn(gpus.GPUS['h100']):
    traced = spmd.trace(experiment)
    lowered = traced.lower()
    sizes = memory.of(lowered.compile())
  audit = runtime.Audit.of(lowered, experiment.workers.axis_name)
  return Cost(
    held=sizes.held,
    temporary=sizes.temporary,
    between=sum(audit.between) / size.shards,
    ledger=sum(audit.ledger or ()) / size.shards,
    inside=sum(audit.inside) / size.shards,
    flops=work.flops(traced.jaxpr.jaxpr, platform='cuda') / devices,
  )


def table(costs: Mapping[tuple[str, str, str], Cost]) -> reporting.Table:
  """Returns one row per case."""
  rows = []
  for (size, optimizer, method), x in costs.items():
    dense = costs[size, optimizer, DENSE]
    name = 'dense' if method == DENSE else method
    row = {
      'Model, optimizer and method': f'{size}: {optimizer}, {name}',
      Column('Memory', 'GB', '.1f'): (x.held + x.temporary) / 1e9,
      reporting.Detail('Held', 'GB', '.1f'): x.held / 1e9,
      Column('Between workers', 'MB', '.4g'): x.between / 1e6,
      reporting.Detail('Ledger', 'MB', '.4g'): x.ledger / 1e6,
      Column('Times fewer than dense', '', '.1f'): dense.between / x.between,
      Column('Inside a worker', 'GB', '.1f'): x.inside / 1e9,
      Column('Matrix products', 'TFLOP', '.0f'): x.flops / 1e12,
    }
    rows.append(row)
  return reporting.Table(
    'real_sizes',
    'real_sizes --workdir=runs/real_sizes',
    rows,
    'compiled',
    note='Per H100, in a step that exchanges.',
  )


def main(argv: Sequence[str]) -> None:
  """Compiles what the workdir does not have yet, and prints the table."""
  if len(argv) > 1:
    raise app.UsageError(f'unexpected arguments {argv[1:]}')
  folder = pathlib.Path(flags.FLAGS.workdir)
  folder.mkdir(parents=True, exist_ok=True)
  costs = {}
  for case in CASES:
    size, optimizer, method = case
    file = folder / f'{" ".join(case)}.json'
    if not file.exists():
      file.write_text(json.dumps(cost(SIZES[size], optimizer, method)))
      print(*case, flush=True)
    costs[case] = Cost(*json.loads(file.read_text()))
  table(costs).show()


if __name__ == '__main__':
  flags.mark_flag_as_required('workdir')
  command.run_plain(reporting.recordable(main, free=['workdir']))

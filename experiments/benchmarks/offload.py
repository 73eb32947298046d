"""Memory of DiLoCo with and without offloading to the host, by AOT compilation.

  python -m experiments.benchmarks.offload    # needs the extras `tpu` and `lm`

It compiles the trainer's step for four TPU v5e chips, with one worker each.
Nothing runs on a TPU. experiments/README.md has the table.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from absl import app

from experiments.benchmarks import reporting
from experiments.records import Column
from jax_dsgd import trainer
from jax_dsgd.trainer.aot import memory, pods
from jax_dsgd.trainer.assembly import build
from jax_dsgd.trainer.cli import command
from jax_dsgd.trainer.engines import spmd

# The variant of `configs/finetune.py`, and whether it offloads
CASES = {
  'all-reduce and AdamW': ('allreduce', False),
  'DiLoCo': ('diloco', False),
  'DiLoCo, offloaded': ('diloco', True),
}
FIELDS = {
  'batch_size': 32,
  'dataset.sequence_length': 1024,
  'model.dtype': 'bfloat16',
}


def measure(variant: str, offload: bool, chips: Sequence[Any]) -> reporting.Row:
  """Returns the memory of one chip."""
  fields = {'runtime': 'mesh', 'workers': len(chips), 'offload': offload}
  config = trainer.load_config(f'finetune:{variant}', fields | FIELDS)
  traced = spmd.trace(build.experiment(config, devices=chips))
  found = memory.of(traced.lower().compile())
  sizes = {
    'Held between steps': found.held,
    'Temporary': found.temporary,
    'Held on the host': found.on_host,
  }
  return {Column(title, 'GB', '.2f', 1e-9): x for title, x in sizes.items()}


def main(argv: Sequence[str]) -> None:
  """Prints a row per case."""
  if len(argv) > 1:
    raise app.UsageError(f'unexpected arguments {argv[1:]}')
  chips = pods.devices('v5e:2x2', 1)
  rows = [{'Method': name, **measure(*x, chips)} for name, x in CASES.items()]
  note = (
    'Per v5e chip, for distilgpt2 with 8 x 1,024 tokens per chip and bfloat16 '
    'activations. Temporary memory includes the synchronization.'
  )
  reporting.Table('offload', 'offload', rows, 'compiled', note=note).show()


if __name__ == '__main__':
  command.run_plain(reporting.recordable(main))

"""Memory and share of the peak of the configs for pods, by AOT compilation.

  python -m experiments.benchmarks.pretraining    # needs the extra `tpu`

It compiles the large variants of `pretrain` and `billion` for four slices of 16 TPU
v5e chips, as `jax-dsgd aot` does. Nothing runs on a TPU. experiments/README.md
and the page of `billion` have the tables.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from absl import app

from experiments.benchmarks import reporting
from experiments.records import Column
from jax_dsgd import ledger, trainer
from jax_dsgd.trainer.aot import memory, pods, schedule, work
from jax_dsgd.trainer.assembly import build
from jax_dsgd.trainer.cli import command
from jax_dsgd.trainer.engines import spmd

VARIANTS = ('gpt2_124m', 'llama_1b')


def measure(config: Any, chips: Sequence[Any]) -> reporting.Row:
  """Returns the figures of one chip. Only TPUs have a share of the peak."""
  experiment = build.experiment(config, devices=chips)
  traced = spmd.trace(experiment)
  compiled = traced.lower().compile()
  step = memory.of(compiled)
  test = memory.of(spmd.trace_evaluation(experiment).lower().compile())
  cycles = schedule.read(compiled.as_text() or '').cycles
  peak = len(chips) * cycles * pods.FLOPS_PER_CYCLE.get(chips[0].device_kind, 0)

  def share(remat):
    return work.flops(traced.jaxpr.jaxpr, remat=remat) / peak if peak else None

  return {
    Column('Parameters and state', 'GB', '.2f'): step.held / 1e9,
    Column('Temporary in training', 'GB', '.2f'): step.temporary / 1e9,
    Column('Temporary in evaluation', 'GB', '.2f'): (
      test.temporary + test.outputs
    )
    / 1e9,
    Column('Share of peak FLOP/s', '', '.0%'): share(remat=False),
    Column('Share with remat', '', '.0%'): share(remat=True),
  }


def measure_round(config: Any, chips: Sequence[Any]) -> reporting.Row:
  """Returns the memory of one chip, and what it sends in the step that synchronizes."""
  experiment = build.experiment(config, devices=chips)
  compiled = spmd.trace(experiment).lower().compile()
  step = memory.of(compiled)
  text = compiled.as_text() or ''
  sent = schedule.read(text).bytes_of(
    x for x in ledger.collectives(text) if x.between_slices
  )
  return {
    Column('parameters and state', 'GB', '.1f'): step.held / 1e9,
    Column('temporary memory of a step', 'GB', '.1f'): step.temporary / 1e9,
    Column('sent to other slices per round', 'MB', '.0f'): sent / 1e6,
  }


def main(argv: Sequence[str]) -> None:
  """Prints a table per config."""
  if len(argv) > 1:
    raise app.UsageError(f'unexpected arguments {argv[1:]}')
  chips = pods.devices('v5e:4x4', 4)
  rows = [
    {'Variant': x, **measure(trainer.load_config(f'pretrain:{x}'), chips)}
    for x in VARIANTS
  ]
  reporting.Table('pretraining', 'pretraining', rows, 'compiled').show()
  row = measure_round(trainer.load_config('billion:pod'), chips)
  rows = [{'variant': 'pod', **row}]
  note = 'The full size, for one of 64 chips with 16 GB.'
  reporting.Table(
    'billion-pod', 'pretraining', rows, 'compiled', note=note
  ).show()


if __name__ == '__main__':
  command.run_plain(reporting.recordable(main))

"""Memory and share of the peak of `configs/pretrain.py` on a pod, by AOT compilation.

  python -m experiments.benchmarks.pretraining    # needs the extra `aot`

It compiles both large variants for four slices of 16 TPU v5e chips, as
`jax-dsgd aot` does. Nothing runs on a TPU. docs/language_models.md has the table.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from absl import app

from experiments.benchmarks import reporting
from experiments.records import Column
from jax_dsgd import trainer
from jax_dsgd.trainer.aot import pods, schedule, work
from jax_dsgd.trainer.assembly import build
from jax_dsgd.trainer.cli import command
from jax_dsgd.trainer.engines import spmd

VARIANTS = ('gpt2_124m', 'llama_1b')


def measure(config: Any, chips: Sequence[Any]) -> reporting.Row:
  """Returns the figures of one chip. Only TPUs have a share of the peak."""
  experiment = build.experiment(config, devices=chips)
  traced = spmd.trace(experiment)
  compiled = traced.lower().compile()
  step: Any = compiled.memory_analysis()
  test: Any = (
    spmd.trace_evaluation(experiment).lower().compile().memory_analysis()
  )
  held = step.argument_size_in_bytes + step.output_size_in_bytes
  held -= step.alias_size_in_bytes
  evaluation = test.temp_size_in_bytes + test.output_size_in_bytes
  cycles = schedule.read(compiled.as_text() or '').cycles
  peak = len(chips) * cycles * pods.FLOPS_PER_CYCLE.get(chips[0].device_kind, 0)

  def share(remat):
    return work.flops(traced.jaxpr.jaxpr, remat=remat) / peak if peak else None

  return {
    Column('Held', 'GB', '.2f'): held / 1e9,
    Column('Training', 'GB', '.2f'): step.temp_size_in_bytes / 1e9,
    Column('Evaluation', 'GB', '.2f'): evaluation / 1e9,
    Column('Share of peak', '', '.0%'): share(remat=False),
    Column('With remat', '', '.0%'): share(remat=True),
  }


def main(argv: Sequence[str]) -> None:
  """Prints a row per variant."""
  if len(argv) > 1:
    raise app.UsageError(f'unexpected arguments {argv[1:]}')
  chips = pods.devices('v5e:4x4', 4)
  rows = [
    {'Variant': x, **measure(trainer.load_config(f'pretrain:{x}'), chips)}
    for x in VARIANTS
  ]
  reporting.Table('pretraining', 'pretraining', rows, 'compiled').show()


if __name__ == '__main__':
  command.run_plain(reporting.recordable(main))

"""Memory of DiLoCo's outer step with each compressor, for a billion parameters on TPUs.

  python -m experiments.benchmarks.large_model --only=sign

Needs libtpu (the extra `tpu`) and no TPU. It compiles the optimizer of
`configs/billion.py:pod_compressed` for four slices of 16 chips, without the
model. One device holds the parameters, their gradient and the state, and needs
the temporary memory while workers are averaged.
"""

from __future__ import annotations

import re
import time
from collections.abc import Sequence
from typing import NamedTuple

import jax
import optax
from absl import app, flags

from experiments.benchmarks import accelerators
from jax_dsgd import algorithms, compressors, ledger, memories, transforms
from jax_dsgd.trainer.aot import memory, pods, schedule
from jax_dsgd.trainer.assembly import build
from jax_dsgd.trainer.cli import command
from jax_dsgd.trainer.config import loading


class Cost(NamedTuple):
  """What one device needs, in bytes, and the seconds that compiling took."""

  held: int
  temporary: int
  sent: int  # to other slices, once per round
  seconds: float


def cost_of(
  compressor: compressors.Compressor, experiment: build.Experiment
) -> Cost:
  """Compiles the optimizer with a compressor."""
  workers = experiment.workers
  is_contractive = compressor.delta is not None or compressor.omega is None
  mean = transforms.compressed_mean(
    compressor,
    axis_name=workers.axis_name,
    memory=memories.residual() if is_contractive else memories.none(),
  )
  tx = workers.per_shard(
    algorithms.diloco(
      optax.adamw(1e-3), 24, axis_name=workers.axis_name, mean=mean
    ),
    experiment.specs,
  )

  def step(params, state, gradients):
    updates, state = tx.update(gradients, state, params)
    return optax.apply_updates(params, updates), state

  # Compile for arrays that need not exist.
  rows = jax.eval_shape(workers.replicate, experiment.shapes)
  params = workers.place(rows, experiment.specs)
  state = workers.init(tx, params)
  start = time.perf_counter()
  program = (
    jax.jit(workers.spmd(step), donate_argnums=(0, 1))
    .lower(params, state, params)
    .compile()
  )
  seconds = time.perf_counter() - start
  sizes = memory.of(program)
  text = program.as_text() or ''
  return Cost(
    held=sizes.held,
    temporary=sizes.temporary,
    sent=schedule.read(text).bytes_of(
      x for x in ledger.collectives(text) if x.between_slices
    ),
    seconds=seconds,
  )


def main(argv: Sequence[str]) -> None:
  """Prints one line for each compressor whose name matches a regular expression."""
  if len(argv) > 1:
    raise app.UsageError(f'unexpected arguments {argv[1:]}')
  config = loading.load('configs/billion.py').get_config('pod_compressed')
  loading.override(config, {'model.depth': flags.FLAGS.depth})
  chips = pods.devices('v5e:4x4', 4)
  experiment = build.experiment(config, devices=chips)
  print(
    f'{experiment.entries / 1e6:.0f} million parameters, per device:\n'
    f'{"compressor":<36} {"held":>8} {"temporary":>10} {"sent":>9} '
    f'{"compiled in":>11}'
  )
  for compressor in accelerators.MEMBERS:
    if re.search(flags.FLAGS.only, compressor.name):
      cost = cost_of(compressor, experiment)
      print(
        f'{compressor.name:<36} {cost.held / 1e9:>5.2f} GB '
        f'{cost.temporary / 1e9:>7.2f} GB {cost.sent / 1e6:>6.1f} MB '
        f'{cost.seconds:>9.0f} s',
        flush=True,
      )


if __name__ == '__main__':
  flags.DEFINE_integer('depth', 20, 'Layers of the model.', lower_bound=1)
  flags.DEFINE_string('only', '', 'A regular expression of compressors.')
  command.run_plain(main)

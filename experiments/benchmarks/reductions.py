"""Predicted and measured seconds and bytes of reduction programs, on several processes.

  jax-dsgd launch --processes=2 --devices=2 experiments.benchmarks.reductions

It measures the links inside and between the processes with plain all-reduces,
predicts from them what each program takes, and runs it. Bytes are those of all
operands on one device, in the compiled program.

Bytes always agree. Seconds do not on one machine with two cores, where the
processes share the cores and nothing is limited by a link: measured times are
0.2 to 6.4 times the predicted ones, 1.5 times in the median. For 10 MB the plain
all-reduce is the fastest program there (35 ms), and the torus the slowest (97
ms, predicted 29 ms).
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from absl import app, flags

from jax_dsgd import ledger, planning, processes, runtime, transforms
from jax_dsgd.trainer.cli import command

SIZES = (10_000, 300_000, 10_000_000)


class Row(NamedTuple):
  """A program with what was predicted of it, and what it did.

  Attributes:
    program: the program.
    nbytes: the size of the data of one device.
    predicted: its seconds by the cost model.
    measured: its seconds.
    counted_bytes: what one device hands to the network, as `mean_over` counts.
    compiled_bytes: the same in the compiled program.
  """

  program: planning.Program
  nbytes: int
  predicted: float
  measured: float
  counted_bytes: int
  compiled_bytes: int


def measure(
  hierarchy: planning.Hierarchy, sizes: Sequence[int]
) -> Iterator[Row]:
  """Yields a row for each program of at most two instructions and the torus, and each size."""
  programs = planning.enumerate_programs(hierarchy.sizes, 2, native=True)
  if len(hierarchy.sizes) == 2:
    programs.append(planning.torus(*hierarchy.sizes))
  for nbytes in sizes:
    for program in programs:
      compiled, counted = bytes_of(program, nbytes)
      yield Row(
        program=program,
        nbytes=nbytes,
        predicted=planning.program_seconds(program, nbytes, hierarchy),
        measured=planning.measure_program(program, nbytes),
        counted_bytes=counted,
        compiled_bytes=compiled,
      )


def bytes_of(program: planning.Program, nbytes: int) -> tuple[int, int]:
  """Returns the bytes in the compiled mean, and those that the transform counts."""
  placement = planning.Placement(('workers',), (program.sizes,))
  mesh = runtime.make_placed_mesh(placement)
  workers = runtime.on_mesh(mesh, placement.names('workers'))
  tx = transforms.mean_over(workers.axis_name, program=program)
  x = workers.replicate(jnp.zeros(nbytes // 4))
  state = workers.spmd(tx.init)(x)
  update = workers.spmd(tx.update).lower(x, state).compile()
  found = ledger.collectives(update.as_text())
  _, state = update(x, state)
  counted = np.max(ledger.bytes_sent(state))  # equal for all workers
  return sum(collective.nbytes for collective in found), int(counted)


def show(text: str) -> None:
  """Prints a line on the first process."""
  if jax.process_index() == 0:
    print(text, flush=True)


def table(hierarchy: planning.Hierarchy, sizes: Sequence[int]) -> None:
  """Prints one line per program and size, and the error of the model."""
  for level, size in enumerate(hierarchy.sizes):
    show(
      f'level {level}: {size} units, {1e6 * hierarchy.latency[level]:.0f} us, '
      f'{hierarchy.bandwidth[level] / 1e9:.2f} GB/s'
    )
  show(
    f'{"program":<48} {"bytes":>9} {"predicted, ms":>13} {"measured, ms":>12} '
    f'{"counted":>9} {"compiled":>9}'
  )
  ratios = []
  for row in measure(hierarchy, sizes):
    ratios.append(row.measured / row.predicted)
    show(
      f'{str(row.program):<48} {row.nbytes:>9} {1e3 * row.predicted:>13.2f} '
      f'{1e3 * row.measured:>12.2f} {row.counted_bytes:>9} {row.compiled_bytes:>9}'
    )
  show(
    f'measured / predicted seconds: median {np.median(ratios):.2f}, '
    f'from {min(ratios):.2f} to {max(ratios):.2f}'
  )


def main(argv: Sequence[str]) -> None:
  """Measures the machine, and prints the table."""
  if len(argv) > 1:
    raise app.UsageError(f'unexpected arguments {argv[1:]}')
  processes.start(
    flags.FLAGS.coordinator, flags.FLAGS.processes, flags.FLAGS.process
  )
  machine = planning.calibrate()
  show(f'{machine.flops / 1e9:.1f} GFLOP/s per device')
  table(machine.hierarchy, SIZES)


if __name__ == '__main__':
  jax.config.config_with_absl()
  command.run_plain(main)

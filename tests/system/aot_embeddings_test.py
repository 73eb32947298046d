"""The cost of a sparse step on TPU, from programs that are compiled ahead of time."""

import importlib.util

import jax
import pytest

from experiments.benchmarks import parallel
from jax_dsgd.trainer.aot import pods

pytestmark = [
  pytest.mark.aot,
  pytest.mark.slow,
  pytest.mark.skipif(
    importlib.util.find_spec('libtpu') is None, reason='libtpu is missing'
  ),
]


def test_a_narrow_table_that_fills_a_chip_is_never_copied():
  """Of width 64, which a TPU stores by columns; 13 GB of the chip's 16."""
  table = jax.ShapeDtypeStruct((51_200_000, 64), 'float32')
  program, _ = parallel.compiled_step(pods.devices('v5e:2x2', 1), table, True)
  # The loop of the average counts once. A single pass over the table would
  # exceed each bound at least tenfold.
  assert program.cost_analysis()['flops'] < 0.01 * table.size
  assert program.cost_analysis()['bytes accessed'] < 0.4 * table.size
  assert program.memory_analysis().temp_size_in_bytes < 5e6

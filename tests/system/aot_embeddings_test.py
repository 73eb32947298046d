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
  chips = pods.devices('v5e:2x2', 1)
  small, large = (
    parallel.growth(chips, jax.ShapeDtypeStruct((rows, 64), 'f'), sparse=True)
    for rows in (5_120_000, 51_200_000)
  )
  assert large.flops <= 1.2 * small.flops
  assert large.accessed <= 1.2 * small.accessed
  assert max(small.temporary, large.temporary) < 5e6

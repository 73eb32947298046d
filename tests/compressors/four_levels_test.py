"""The four-level format and the Hadamard rotation reach the errors of theory."""

import numpy as np
import pytest
import scipy.linalg

from experiments.benchmarks.quality import squared_error
from jax_dsgd import compressors, transforms

LLOYD_MAX = 0.1175
FOUR_LEVELS = compressors.four_levels()


@pytest.mark.parametrize(
  'block', [256, 40_000]
)  # The second leaves a short one.
def test_normal_entries_have_the_error_of_lloyd_max(block):
  x = np.random.default_rng(0).normal(size=60_000).astype(np.float32)
  error = squared_error([x], compressors.four_levels(block=block))
  assert float(error) == pytest.approx(LLOYD_MAX, abs=0.003)


def test_the_rotation_makes_heavy_tails_normal():
  x = np.random.default_rng(0).standard_t(3, (320, 256)).astype(np.float32)
  assert squared_error([x], FOUR_LEVELS) > 2 * LLOYD_MAX
  assert squared_error([x], FOUR_LEVELS, 32) < LLOYD_MAX + 0.003


def test_the_basis_of_a_seed_is_fixed():
  """Checkpoints hold residuals in it."""
  expected = scipy.linalg.hadamard(4) * np.array([-1, 1, 1, -1]) / 2
  np.testing.assert_array_equal(transforms.hadamard_basis(4), expected)
  assert (transforms.hadamard_basis(4, seed=1) != expected).any()


def test_a_size_must_be_a_power_of_two():
  with pytest.raises(ValueError, match='power of two, got 960'):
    transforms.hadamard_basis(960)

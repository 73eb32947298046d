"""`scaled_blocks` with `isolate_nan`, on vectors and on the tiles of matrices."""

import jax
import numpy as np
import pytest

from jax_dsgd import compressors


@pytest.mark.parametrize('bits', [2, 4, 8])
@pytest.mark.parametrize('shape', [(300,), (32, 4), (64, 128)])
def test_an_entry_that_is_not_finite_arrives_as_nan_alone(shape, bits):
  def round_trip(x, **options):
    compressor, key = (
      compressors.scaled_blocks(bits, **options),
      jax.random.key(0),
    )
    like = jax.ShapeDtypeStruct(shape, x.dtype)
    return np.array(
      jax.jit(
        lambda x: compressor.decode(compressor.encode(key, x), like, key)
      )(x)
    )

  x, places = np.random.default_rng(0).standard_normal(shape, 'f4'), [1, 50, 99]
  x.flat[places] = 0
  expected = round_trip(x)
  x.flat[places], expected.flat[places] = (np.nan, np.inf, -np.inf), np.nan
  np.testing.assert_array_equal(round_trip(x, isolate_nan=True), expected)

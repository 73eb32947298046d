"""Block-scaled formats, compared with NumPy's narrow floats, and where they do not help."""

from __future__ import annotations

import jax
import jax.numpy as jnp
import ml_dtypes
import numpy as np
import optax
import pytest

from jax_dsgd import compressors, ledger, memories, runtime, transforms

# Entries per block, the largest number, and how entries are rounded
FORMATS = {
  'mxfp8': (32, 448, ml_dtypes.float8_e4m3fn),
  'mxfp6': (32, 7.5, ml_dtypes.float6_e2m3fn),
  'mxfp4': (32, 6, ml_dtypes.float4_e2m1fn),
  'nvfp4': (16, 6, ml_dtypes.float4_e2m1fn),
  'nvint4': (16, 7, None),
}
# The squared error of normal values and of Student's t with 3 degrees of
# freedom, relative to their squares; and the bits per entry.
ERRORS = {
  compressors.microscaled('mxfp8'): (8.6e-4, 1.2e-3, 8.25),
  compressors.microscaled('mxfp6'): (8.0e-4, 1.2e-3, 6.25),
  compressors.microscaled('mxfp4'): (1.3e-2, 2.1e-2, 4.25),
  compressors.microscaled('nvfp4'): (9.1e-3, 8.4e-3, 4.5),
  compressors.microscaled('nvint4'): (7.5e-3, 1.3e-2, 4.5),
  compressors.scaled_blocks(8): (4.9e-5, 2.9e-4, 8.125),
  compressors.scaled_blocks(4): (1.6e-2, 7.8e-2, 4.125),
}


def through(compressor, x):
  """C(x), compiled."""
  like = jax.ShapeDtypeStruct(x.shape, x.dtype)

  @jax.jit
  def both(x):
    payload = compressor.encode(jax.random.key(0), x)
    return compressor.decode(payload, like, None)

  return np.asarray(both(jnp.asarray(x)))


def by_hand(name, blocks):
  """The numbers of a format that are nearest to blocks [blocks, entries]."""
  _, largest_number, dtype = FORMATS[name]
  largest = np.abs(blocks).max(1, keepdims=True)
  if name.startswith('mx'):
    _, exponent = np.frexp(largest)
    _, top = np.frexp(np.float32(largest_number))
    scale = np.ldexp(np.float32(1), exponent - top)
  else:
    leaf_scale = largest.max() / np.float32(448 * largest_number)
    scale = largest / (np.float32(largest_number) * leaf_scale)
    scale = scale.astype(ml_dtypes.float8_e4m3fn).astype(np.float32)
    scale = scale * leaf_scale
  in_units = blocks / np.where(scale > 0, scale, 1)
  in_units = np.clip(in_units, -largest_number, largest_number)
  rounded = np.round(in_units) if dtype is None else in_units.astype(dtype)
  return rounded.astype(np.float32) * scale


@pytest.mark.parametrize('name', FORMATS)
def test_formats_by_hand(name):
  """Blocks are adjacent entries of a vector, and adjacent rows of a column."""
  block = FORMATS[name][0]
  rng = np.random.default_rng(0)
  x = rng.normal(size=(8192, block)) * np.exp(rng.normal(size=(8192, 1)))
  x = x.astype(np.float32)
  # Numbers halfway between two others
  x[:4096] = np.round(4 * x[:4096]) / 4
  expected = by_hand(name, x)
  compressor = compressors.microscaled(name)
  decoded = through(compressor, x.reshape(-1)).reshape(x.shape)
  np.testing.assert_allclose(decoded, expected, rtol=1e-6)
  columns = x.reshape(64, 128, block).swapaxes(1, 2).reshape(-1, 128)
  decoded = through(compressor, columns).reshape(64, block, 128)
  decoded = decoded.swapaxes(1, 2).reshape(x.shape)
  np.testing.assert_allclose(decoded, expected, rtol=1e-6)


@pytest.mark.sampled
@pytest.mark.parametrize('compressor', ERRORS, ids=repr)
def test_errors_and_bits(compressor):
  """At 8 bits a plain scale per 256 entries is better by far."""
  rng = np.random.default_rng(0)
  n = 2**20
  *expected, bits = ERRORS[compressor]
  for x, error in zip(
    (rng.normal(size=n), rng.standard_t(3, n)), expected, strict=True
  ):
    x = x.astype(np.float32)
    lost = np.square(through(compressor, x) - x, dtype=np.float64).sum()
    assert lost / np.square(x, dtype=np.float64).sum() == pytest.approx(
      error, rel=0.15
    )
  leaf = jax.ShapeDtypeStruct((n,), jnp.float32)
  payload = jax.eval_shape(compressor.encode, jax.random.key(0), leaf)
  assert 8 * ledger.payload_bytes(payload) / n == pytest.approx(bits, abs=1e-3)


@pytest.mark.sampled
@pytest.mark.parametrize('name', FORMATS)
@pytest.mark.parametrize('shape', [(1024,), (32, 32)])
def test_a_block_that_is_not_finite_spoils_no_other(name, shape):
  compressor = compressors.microscaled(name)
  rng = np.random.default_rng(0)
  clean = rng.normal(size=shape).astype(np.float32)
  blocks = clean.T if len(shape) == 2 else clean.reshape(32, 32)  # views
  blocks[3] = 0
  expected = through(compressor, clean)
  x = clean.copy()
  blocks = x.T if len(shape) == 2 else x.reshape(32, 32)
  blocks[5, 1] = np.nan
  blocks[7, 20] = -np.inf
  decoded = through(compressor, x)
  is_spoiled = np.isnan(decoded)
  assert is_spoiled.sum() == 2 * FORMATS[name][0]
  assert is_spoiled[~np.isfinite(x)].all()
  np.testing.assert_array_equal(decoded[~is_spoiled], expected[~is_spoiled])
  assert (decoded[x == 0] == 0).all()


@pytest.mark.parametrize('name', FORMATS)
def test_no_leaf_loses_more_than_declared(name):
  """One large entry beside many equal ones, of any ratio; several blocks, of any ratio."""
  compressor = compressors.microscaled(name)
  block = FORMATS[name][0]
  rng = np.random.default_rng(0)
  leaves = rng.uniform(0, 1, size=(20_000, 1, 1)) ** rng.uniform(
    0, 8, size=(20_000, 1, 1)
  )
  leaves = np.broadcast_to(leaves, (20_000, 3, block)).copy()
  leaves[:, :, 0] = 1
  leaves *= np.exp(-rng.uniform(0, 20, size=(20_000, 3, 1)))
  leaves = leaves.reshape(len(leaves), -1).astype(np.float32)
  like = jax.ShapeDtypeStruct(leaves.shape[1:], jnp.float32)

  @jax.jit
  @jax.vmap
  def loss(x):
    decoded = compressor.decode(compressor.encode(None, x), like, None)
    return jnp.sum((decoded - x) ** 2) / jnp.sum(x**2)

  declared = 1 - compressor.delta(leaves.shape[1])
  worst = loss(leaves).max()
  assert declared / 4 < worst <= declared


def relative_error(x, best):
  return np.square(x - best).sum() / np.square(best).sum()


@pytest.mark.slow
@pytest.mark.parametrize('name', ['mxfp4', 'mxfp8'])
def test_two_phases_round_twice_and_a_ring_at_each_hop(name):
  """A ring adds a worker's values to a message that was rounded at every worker before."""
  workers = 16
  compressor = compressors.microscaled(name)
  x = np.random.default_rng(0).normal(size=(workers, 2**14)).astype(np.float32)
  of_one_rounding = relative_error(through(compressor, x[0]), x[0])
  tx = transforms.compressed_mean(
    compressor,
    axis_name='workers',
    memory=memories.residual(),
    server=memories.residual(),
  )

  def first_step(x):
    return tx.update(x, tx.init(x))[0]

  two_phases = jax.jit(runtime.emulate(workers).spmd(first_step))(x)
  error = relative_error(two_phases[0], x.mean(0))
  assert error == pytest.approx(2 * of_one_rounding, rel=0.1)

  total = x[0]
  for own in x[1:]:
    total = through(compressor, total) + own
  total = through(compressor, total)
  # The sum of k workers has k / 16 of the squared length of the whole sum. So
  # independent errors add up to (1 + ... + 16) / 16 = 8.5 times one rounding.
  assert relative_error(total / workers, x.mean(0)) > 7 * of_one_rounding


def test_leaves_of_bfloat16_keep_their_dtype():
  compressor = compressors.microscaled('nvfp4')
  tx = transforms.compressed_mean(
    compressor, axis_name='workers', memory=memories.residual()
  )
  x = np.random.default_rng(0).normal(size=(2, 100)).astype(jnp.bfloat16)

  def first_step(x):
    return tx.update(x, tx.init(x))

  mean, state = jax.jit(runtime.emulate(2).spmd(first_step))(x)
  assert mean.dtype == jnp.bfloat16
  own = np.stack([through(compressor, np.float32(row)) for row in x])
  np.testing.assert_array_equal(mean[0], own.mean(0).astype(jnp.bfloat16))
  residual = optax.tree.get(state, 'residual')
  np.testing.assert_allclose(residual, np.float32(x) - own, atol=1e-7)

"""Kernels of the compressors, compared with their plain definitions. `aot_test` compiles them."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax.sharding import AbstractMesh, AxisType

from jax_dsgd import compressors
from jax_dsgd.compressors import (
  _one_pass,
  _selection,
  _sparse_kernels,
  _sum,
  _tiles,
)

SHAPE = (3, 32, 320)  # The slabs reach beyond the last column.


def interpret_kernels(monkeypatch):
  for module, name in (
    (_one_pass, 'in_one_pass'),
    (_sum, 'sum_payloads'),
    (_sparse_kernels, 'take_largest'),
    (_sparse_kernels, 'place_entries'),
  ):
    kernel = functools.partial(getattr(module, name), interpret=True)
    monkeypatch.setattr(module, name, kernel)


@pytest.fixture
def interpreted(monkeypatch):
  """Lets kernels run on CPU, for leaves of any size."""
  interpret_kernels(monkeypatch)
  monkeypatch.setattr(_one_pass, 'can_run', lambda shape, groups=1: True)


@pytest.mark.sampled
@pytest.mark.parametrize(
  'compressor',
  [
    compressors.scaled_sign(),
    compressors.ternary(),
    compressors.scaled_blocks(8, block=32),
    compressors.scaled_blocks(4, block=32, stochastic=True),
    compressors.qsgd(7, block=32),
    compressors.natural(),
    compressors.microscaled('mxfp4'),
    compressors.microscaled('mxfp6'),
    compressors.microscaled('mxfp8'),
    compressors.microscaled('nvfp4'),
    compressors.block_top_k(0.1, block=32),
  ],
  ids=repr,
)
def test_a_kernel_returns_the_payload_and_what_it_loses(
  compressor, interpreted
):
  rng = np.random.default_rng(0)
  x = jnp.asarray(rng.normal(size=SHAPE), jnp.float32)
  like = jax.ShapeDtypeStruct(SHAPE, jnp.float32)

  @jax.jit
  def both(key, x):
    payload, error = compressor.encode_with_error(SHAPE)(key, x)
    plain = compressor.encode(key, x)  # on CPU
    return payload, error, plain, x - compressor.decode(plain, like, key)

  payload, error, plain, plain_error = both(jax.random.key(3), x)
  assert jax.tree.structure(payload) == jax.tree.structure(plain)
  for part, expected in zip(
    jax.tree.leaves(payload), jax.tree.leaves(plain), strict=True
  ):
    assert part.shape == expected.shape
    if part.dtype == jnp.float32:
      # Sums of squares are rounded differently in another program.
      np.testing.assert_allclose(part, expected, rtol=1e-6)
    else:
      np.testing.assert_array_equal(part, expected)
  np.testing.assert_allclose(error, plain_error, atol=1e-6)


@pytest.mark.sampled
@pytest.mark.parametrize(
  'compressor',
  [
    compressors.scaled_sign(),
    compressors.ternary(),
    compressors.qsgd(7, block=32),
  ],
  ids=repr,
)
def test_a_kernel_pads_rows_with_zeros(compressor, interpreted):
  """Of two emulated workers, each with its own key."""
  x = np.random.default_rng(0).normal(size=(2, 273, 130)).astype(np.float32)
  keys = jax.random.split(jax.random.key(0))
  encode = compressor.encode_with_error((288, 130))
  assert isinstance(encode, _one_pass.PadsRows)

  def plain(key, x):
    padded = jnp.pad(x, ((0, 15), (0, 0)))
    payload = compressor.encode(key, padded)
    return payload, x - compressor.decode(payload, padded, key)[:273]

  found, expected = (jax.jit(jax.vmap(f))(keys, x) for f in (encode, plain))
  close = functools.partial(np.testing.assert_allclose, rtol=0, atol=1e-5)
  jax.tree.map(close, found, expected)


@pytest.mark.slow
@pytest.mark.parametrize(
  ('block', 'k'), [(4096, 64), (1856, 64), (1024, 10), (32, 1)]
)
def test_the_search_breaks_ties_as_the_sort_does(block, k):
  x = np.random.default_rng(0).normal(size=(block, 130)).round(1).astype('f')
  x[:, 0] = 0
  x[3, 1] = np.nan
  x[9, 1:3] = -np.inf
  indices, values, error = _sparse_kernels.take_largest(
    jnp.asarray(x), block, k, with_error=True, interpret=True
  )
  expected = np.asarray(
    jax.jit(_selection.largest_of_rows, static_argnums=1)(x.T, k)
  ).T
  np.testing.assert_array_equal(indices[0], expected)
  np.testing.assert_array_equal(values[0], np.take_along_axis(x, expected, 0))
  sent = _sparse_kernels.place_entries(
    indices[None], values[None], block, interpret=True
  )
  np.testing.assert_array_equal(sent + error, x)


@pytest.mark.parametrize(
  ('sizes', 'types', 'expected'),
  [
    ((4, 2), (AxisType.Manual, AxisType.Manual), True),
    ((4, 2), (AxisType.Manual, AxisType.Auto), False),
    ((4, 1), (AxisType.Auto, AxisType.Auto), False),
    ((1, 1), (AxisType.Auto, AxisType.Auto), True),
  ],
)
def test_kernels_run_only_where_no_axis_is_partitioned(sizes, types, expected):
  with jax.sharding.use_abstract_mesh(AbstractMesh(sizes, ('a', 'b'), types)):
    assert _one_pass.can_run((960, 960)) == expected


@pytest.mark.parametrize(
  ('backend', 'chips', 'expected'),
  [('tpu', 1, True), ('tpu', 4, False), ('cpu', 1, False)],
)
def test_without_a_mesh_kernels_run_on_a_single_tpu(
  backend, chips, expected, monkeypatch
):
  monkeypatch.setattr(jax, 'default_backend', lambda: backend)
  monkeypatch.setattr(jax, 'device_count', lambda: chips)
  assert _one_pass.can_run((1024, 1024)) == expected


def choose_tpu(monkeypatch):
  """Makes programs take the branches for TPU, with kernels that are interpreted."""

  def choose(*args, default=None, tpu=None, **others):
    del others
    return (tpu or default)(*args)

  interpret_kernels(monkeypatch)
  monkeypatch.setattr(_one_pass, '_SMALLEST', 0)
  monkeypatch.setattr(_one_pass, 'is_on_one_chip', lambda: True)
  monkeypatch.setattr(jax.lax, 'platform_dependent', choose)


@pytest.mark.sampled
@pytest.mark.parametrize(
  'shape', [(288, 192), (2, 64, 128), (50, 40), (5000,)], ids=str
)
@pytest.mark.parametrize(
  'compressor',
  [
    compressors.scaled_sign(),
    compressors.ternary(),
    compressors.scaled_blocks(8, block=32),
    compressors.scaled_blocks(4, block=32),
    compressors.qsgd(7, block=32),
    compressors.natural(),
    compressors.microscaled('mxfp4'),
    compressors.random_k(0.1),
    compressors.block_top_k(0.1, block=32),
    compressors.sampled_top_k(0.1),
    compressors.threshold(1.0, capacity=0.1),
    compressors.importance_sampling(0.1),
  ],
  ids=repr,
)
def test_tpu_runs_other_programs_with_the_same_results(
  compressor, shape, monkeypatch
):
  x = np.random.default_rng(0).normal(size=shape).astype(np.float32)
  mesh = jax.make_mesh((1,), ('workers',))
  spec = jax.sharding.PartitionSpec()

  def run():
    def worker(x):
      coder = compressors.for_tree(compressor, x, jax.random.key(3))
      payload, lost = coder.encode_with_error(x)
      total = None
      if not compressor.summable:
        # More payloads than a kernel decodes together
        ten = jax.tree.map(lambda x: jnp.stack([x] * 10), payload[0])
        total = coder.leaves[0].decode_sum(ten)
      return payload, lost, coder.decode(payload), total

    program = jax.shard_map(
      worker, mesh=mesh, in_specs=spec, out_specs=spec, check_vma=False
    )
    return jax.jit(program)(x)

  expected = run()
  choose_tpu(monkeypatch)
  compressor = compressor._replace(name='on TPU')  # Traces are cached by it.
  found = run()
  jax.tree.map(
    functools.partial(np.testing.assert_allclose, rtol=1e-5, atol=1e-5),
    found,
    expected,
  )


@pytest.mark.sampled
@pytest.mark.parametrize(
  'compressor',
  [
    compressors.scaled_sign(),
    compressors.scaled_blocks(4),
    compressors.block_top_k(0.01, block=256),
  ],
  ids=repr,
)
def test_cpu_encodes_large_matrices_like_small_ones(compressor, monkeypatch):
  x = np.random.default_rng(0).normal(size=(512, 48)).astype(np.float32)

  def encode():
    return jax.jit(lambda x: compressor.encode(jax.random.key(0), x))(x)

  expected = encode()
  monkeypatch.setattr(_tiles, 'CACHED', 0)
  jax.tree.map(np.testing.assert_array_equal, encode(), expected)

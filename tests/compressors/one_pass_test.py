"""Kernels of the compressors, compared with their plain definitions. `aot_test` compiles them."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from jax_dsgd import compressors
from jax_dsgd.compressors import _one_pass, _sum

SHAPE = (3, 32, 384)  # nine slabs


def interpret_kernels(monkeypatch):
  for module, name in ((_one_pass, 'in_one_pass'), (_sum, 'sum_payloads')):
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


def test_kernels_run_only_where_no_axis_is_partitioned():
  assert not _one_pass.can_run((1024, 1024))
  mesh = jax.make_mesh((1,), ('workers',))
  found = []

  def look(x):
    found.append(_one_pass.can_run((1024, 1024)))
    found.append(_one_pass.can_run((1024, 1000)))
    return x

  spec = jax.sharding.PartitionSpec()
  jax.shard_map(look, mesh=mesh, in_specs=spec, out_specs=spec)(jnp.zeros(1))
  assert found == [True, False]


def choose_tpu(monkeypatch):
  """Makes programs take the branches for TPU, with kernels that are interpreted."""

  def choose(*args, default=None, tpu=None, **others):
    del others
    return (tpu or default)(*args)

  interpret_kernels(monkeypatch)
  monkeypatch.setattr(_one_pass, '_SMALLEST', 0)
  monkeypatch.setattr(jax.lax, 'platform_dependent', choose)


@pytest.mark.sampled
@pytest.mark.parametrize(
  'shape', [(288, 128), (2, 64, 128), (50, 40), (5000,)], ids=str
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
  found = run()
  jax.tree.map(
    functools.partial(np.testing.assert_allclose, rtol=1e-5, atol=1e-5),
    found,
    expected,
  )

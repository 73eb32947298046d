"""Signs in blocks: what they send, and that no entry lags in a random basis."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from jax_dsgd import exchange, ledger
from jax_dsgd._internal import devices
from jax_dsgd.transforms._methods import signs

KEYS = jax.random.split(jax.random.key(0), 256)


def round_trips(compressor, x):
  like = jax.ShapeDtypeStruct(x.shape, x.dtype)

  def round_trip(key):
    return compressor.decode(compressor.encode(key, x), like, key)

  return np.asarray(jax.jit(jax.vmap(round_trip))(KEYS))


@pytest.mark.parametrize(('size', 'group'), [(114, 1), (4112, 1), (4112, 32)])
def test_the_smaller_of_two_spikes_does_not_lag(size, group):
  x = np.zeros(size, np.float32)
  x[[0, 70]] = 1, 0.5
  mean = round_trips(signs.block_signs(group), x).mean(0)
  found = (1 + signs.mean_delay(group)) * mean[[0, 70]]
  np.testing.assert_allclose(found, [1, 0.5], rtol=0.08)


def test_a_message_decodes_alike_with_products_in_bfloat16(monkeypatch):
  x = np.random.default_rng(0).normal(size=8000).astype(np.float32)
  compressor, matmul = signs.block_signs(), jnp.matmul
  monkeypatch.setattr(devices, 'platform', lambda: 'tpu')
  expected = round_trips(compressor, x)

  def like_a_tpu(x, y, precision):
    rounded = x if precision else jax.lax.reduce_precision(x, 8, 7)
    return matmul(rounded, y)

  monkeypatch.setattr(jnp, 'matmul', like_a_tpu)
  np.testing.assert_array_equal(round_trips(compressor, x), expected)


@pytest.mark.parametrize('back', [False, True])
@pytest.mark.parametrize('shape', [(2, 1088), (3, 3584), (2, 4096)])
def test_the_sums_of_a_cpu_equal_the_products(monkeypatch, shape, back):
  """Sums of these integers are exact in any order."""
  x = np.float32(np.random.default_rng(0).integers(-9, 10, (2, *shape)))

  def turned():
    turn = jax.jit(jax.vmap(lambda x, key: signs._rotate(x, key, back)))
    return turn(x, KEYS[:2]), 'dot_general' in turn.lower(x, KEYS[:2]).as_text()

  monkeypatch.setattr(devices, 'platform', lambda: 'cpu')
  by_sums, has_products = turned()
  assert not has_products
  monkeypatch.setattr(devices, 'platform', lambda: 'tpu')
  by_products, has_products = turned()
  assert has_products
  np.testing.assert_array_equal(by_sums, by_products)


def test_a_cpu_does_not_compile_the_offsets_of_a_pool_into_kernels():
  def doubled(x):
    return [2 * part for part in devices.split(x, [50, 30, 50])]

  x = np.arange(130, dtype=np.float32)
  program = jax.jit(doubled).lower(x).compile()
  np.testing.assert_array_equal(np.concatenate(program(x)), 2 * x)
  if devices.platform() == 'cpu':
    assert ' slice(' not in program.as_text()


@pytest.mark.parametrize(
  ('group', 'workers'), [(1, 3), (5, 3), (32, 3), (5, 17)]
)
def test_a_sum_of_messages_is_that_of_their_decodings(group, workers):
  rows = np.float32(np.random.default_rng(0).normal(size=(workers, 5000)))
  compressor, key = signs.block_signs(group), KEYS[0]
  like = jax.ShapeDtypeStruct((5000,), np.float32)

  @jax.jit
  def both(rows):
    payloads = jax.vmap(lambda x: compressor.encode(key, x))(rows)
    each = jax.vmap(lambda x: compressor.decode(x, like, key))(payloads)
    return compressor.decode_sum(payloads, like, key), each.sum(0)

  np.testing.assert_allclose(*both(rows), atol=1e-5)


def test_padding_and_scales_add_at_most_four_percent_to_plain_signs():
  for size in 1, 9, 65, 257, 1025, 4097, 8193, 100_000:
    like = jax.ShapeDtypeStruct((size,), np.float32)
    payload = jax.eval_shape(signs.block_signs().encode, KEYS[0], like)
    assert ledger.payload_bytes(payload) <= 1.04 * (-(-size // 8) + 4)


def test_each_block_of_plain_signs_has_its_own_limited_scale():
  """s = min(mean(p^2) / mean|p|, mean|p| + 3 rms(p)), where the spike meets the limit."""
  blocks = np.random.default_rng(0).normal(size=(3, 512)) * [[1], [100], [0.01]]
  blocks[2, 7] = 50
  mean, square = np.abs(blocks).mean(1), np.square(blocks).mean(1)
  scales = np.minimum(square / mean, mean + 3 * np.sqrt(square))
  assert scales[2] < square[2] / mean[2] / 2
  code = exchange.sign_code(4.0, 512)
  found = code.decode(*code.encode(np.float32(blocks), np.full(3, 512)))
  expected = scales[:, None] * np.sign(blocks)
  np.testing.assert_allclose(found.ravel(), expected.ravel(), rtol=2**-8)

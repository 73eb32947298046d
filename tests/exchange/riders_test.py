"""A rider is averaged inside the messages of a channel, and the workers' sum stays as it is."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from jax_dsgd import compressors, exchange, topologies

AXIS = {'axis_name': 'workers'}
SIGNS = compressors.scaled_sign()
CHANNELS = {
  'blocks': lambda _: exchange.two_phase_blocks_channel(
    exchange.sign_code(4.0, 512), **AXIS
  ),
  'chunks': lambda _: exchange.two_phase_residual_channel(SIGNS, **AXIS),
  'gather': lambda _: exchange.mean_channel(SIGNS, **AXIS),
  'ring': lambda count: exchange.neighbor_channel(
    topologies.ring(count), SIGNS, **AXIS
  ),
}


def averaged(name, values, weights=None):
  send = exchange.with_rider(CHANNELS[name](len(values)).send, 'workers')
  tree = ([None] * 2, jnp.ones(64)) if name == 'ring' else jnp.ones(64)

  def of_worker(x, weight):
    rider = exchange.Rider([x[None]], weight)
    return send(tree, rider, jax.random.key(0), jnp.int32(0)).state.vectors[0][
      0
    ]

  run = jax.jit(jax.vmap(of_worker, **AXIS))
  return np.asarray(run(np.float32(values), weights))


def draw(workers, scale=1.0):
  return scale * np.random.default_rng(0).lognormal(0, 2, (workers, 500))


@pytest.mark.parametrize('name', CHANNELS)
def test_a_worker_keeps_only_what_it_has_not_sent(name):
  for scale in 1e-20, 1e20:
    values = draw(7, scale)
    mean = values.mean(0)
    if name == 'ring':
      mean = sum(np.roll(values, i, 0) for i in (-1, 0, 1)) / 3
    found = averaged(name, values)
    np.testing.assert_allclose(found.sum(0), values.sum(0), 3e-4)
    assert (found > mean * 8 / 9 * 0.999).all()
    assert (found < mean * 1.001 + values / 9).all()


@pytest.mark.parametrize('name', CHANNELS)
def test_equal_numbers_do_not_change(name):
  """Rounding them would stop a second moment that grows by less than a level per exchange."""
  values = np.float32(draw(1).repeat(7, 0))
  values[:, ::5] *= 1e-20  # These are too small for their block.
  np.testing.assert_allclose(averaged(name, values), values, 1e-6)


def test_a_number_that_is_not_finite_stays_with_its_worker():
  values = np.ones((4, 8))
  values[0, :2] = np.nan, np.inf
  found = averaged('blocks', values)
  np.testing.assert_array_equal(found[0, :2], values[0, :2])
  np.testing.assert_array_equal(found[1:, :3], [[0.75, 0.75, 1]] * 3)


@pytest.mark.parametrize('name', CHANNELS)
def test_an_outlier_takes_nothing_from_the_other_numbers_of_its_block(name):
  values = np.ones((4, 64))
  values[0, ::2] = 1e15
  np.testing.assert_allclose(averaged(name, values)[:, 1::2].sum(0), 4, 1e-3)


def test_a_worker_without_weight_does_not_count():
  weights = np.float32([1, 1, 0, 1]).reshape(4, 1, 1)
  found = averaged('blocks', [[1.0], [2.0], [1e6], [6.0]], weights)
  np.testing.assert_allclose(found[[0, 1, 3]], 3, 1e-3)

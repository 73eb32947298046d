"""The channels of a compressed exchange, where a policy chooses the compressor of each leaf."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from jax_dsgd import compressors, exchange, memories, runtime, topologies

W = 4
AXIS = 'workers'
CHANNELS = {
  'mean': lambda policy: exchange.mean_channel(policy, axis_name=AXIS),
  'two phases': lambda policy: exchange.two_phase_mean_channel(
    policy, axis_name=AXIS, server=memories.none()
  ),
  'complete graph': lambda policy: exchange.mixing_channel(
    topologies.complete(W), policy, axis_name=AXIS
  ),
}


@pytest.mark.parametrize('name', CHANNELS)
def test_a_policy_sees_the_shapes_of_leaves(name):
  """Not those of the rows that two phases cut: 10 entries are 4 rows of 3."""

  def choose(path, shape):
    return compressors.identity() if shape.shape == (10,) else None

  channel = CHANNELS[name](choose)
  memory = memories.none()

  def step(x):
    state = exchange.init(x, memory=memory, channel=channel, seed=0)
    return exchange.update(x, state, memory=memory, channel=channel)[1]

  x = np.random.default_rng(0).normal(size=(W, 10)).astype(np.float32)
  rows = {'sent': x, 'own': x[:, :1] * np.ones(11, np.float32)}
  received = jax.jit(runtime.emulate(W).spmd(step))(
    jax.tree.map(jnp.asarray, rows)
  )
  np.testing.assert_allclose(
    received['sent'], np.tile(x.mean(0), (W, 1)), atol=1e-6
  )
  np.testing.assert_array_equal(received['own'], rows['own'])

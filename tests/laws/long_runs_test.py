"""The law of long runs: rounding errors do not add up in what methods remember."""

from __future__ import annotations

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from jax_dsgd import compressors, memories, runtime, topologies, transforms
from tests.laws import algorithms_test as methods
from tests.laws import transform_parts as parts
from tests.laws.transform_examples import TRANSFORMS

W, D = 4, 8
STEPS = 100_000
RING = topologies.ring(W)
LAZY_RING = topologies.from_matrix((np.eye(W) + RING.matrix()) / 2)

eight_bits = compressors.qsgd(127)
choco = functools.partial(parts.mix_compressed, RING, eight_bits)
mix = functools.partial(parts.mix_neighbors, RING)

# A new transform of gossip needs one entry: its examples, and how far 1e5 steps
# may move the mean of parameters of size 1. Some settle where the parameters
# are rounded alike at every step, by up to 5e-8.
GOSSIP = {
  'mix_neighbors': (
    [
      mix(),
      parts.mix_neighbors(topologies.one_peer_exponential(W)),
      mix(rounds=transforms.chebyshev(RING, 2)),
    ],
    1e-5,
  ),
  'mix_compressed': (
    [
      choco(),
      parts.mix_compressed(RING, compressors.scaled_sign()),
      parts.mix_compressed(RING, compressors.top_k(0.3), memories.residual()),
      parts.mix_compressed(RING, eight_bits, memories.none()),
    ],
    5e-3,
  ),
  'mix_push_sum': (
    [transforms.mix_push_sum(parts.push_sum_graph(W), axis_name=parts.AXIS)],
    1e-5,
  ),
  'mix_without_waiting': ([parts.mix_without_waiting(W)], 1e-5),
  'before_step': ([transforms.before_step(mix())], 1e-5),
  'track_gradients': (
    [
      optax.chain(transforms.track_gradients(mix()), mix()),
      optax.chain(transforms.track_gradients(choco()), mix()),
    ],
    1e-5,
  ),
  'correct_diffusion': (
    [transforms.correct_diffusion(parts.mix_neighbors(LAZY_RING))],
    5e-3,
  ),
  'quasi_global_momentum': (
    [
      optax.chain(
        optax.scale(-10.0), transforms.quasi_global_momentum(mix(), 0.1)
      )
    ],
    1e-5,
  ),
}
CASES = {
  f'{name}-{i}': (tx, limit)
  for name, (examples, limit) in GOSSIP.items()
  for i, tx in enumerate(examples)
}


def test_every_gossip_transform_has_an_example():
  """`ascend_dual` has prices instead of a mean that stays, and a test of its own below."""
  gossip = {
    name
    for name in TRANSFORMS.keys() & vars(transforms).keys()
    if '._gossip' in getattr(transforms, name).__module__
  }
  assert gossip - {'ascend_dual'} == GOSSIP.keys()


def run(tx, params, updates, amplitude=0.0):
  """Parameters and state after all steps of emulated workers, with updates in a wave."""
  spmd = runtime.emulate(W).spmd

  def step(carry, t):
    params, state = carry
    wave = updates * (1 + amplitude * jnp.sin(t / 10))
    displacement, state = spmd(tx.update)(wave, state, params)
    return (params + displacement, state), None

  @jax.jit
  def train(params):
    carry = (params, spmd(tx.init)(params))
    return jax.lax.scan(step, carry, jnp.arange(STEPS))[0]

  return train(params)


def updates_that_cancel():
  """Updates that differ between workers, and cancel exactly in their sum."""
  updates = np.random.default_rng(0).integers(-8, 9, size=(W, D)) / 1024
  updates[-1] = -updates[:-1].sum(0)
  return jnp.asarray(updates, jnp.float32)


@pytest.mark.sampled
@pytest.mark.parametrize(('tx', 'limit'), CASES.values(), ids=CASES)
def test_the_mean_stays(tx, limit):
  start = np.random.default_rng(1).normal(size=(W, D)).astype(np.float32)
  params, state = run(tx, start, updates_that_cancel())

  weight = getattr(state, 'push_sum_weight', np.ones(W))  # of push-sum
  weighted = np.asarray(weight, np.float64)[:, None] * np.asarray(params)
  drift = np.abs(weighted.mean(0) - start.astype(np.float64).mean(0)).max()
  assert drift < limit
  assert runtime.consensus_distance(params) < 1


@pytest.mark.sampled
@pytest.mark.parametrize(
  'compressor', [eight_bits, compressors.scaled_sign()], ids=repr
)
def test_sender_and_receivers_remember_the_same(compressor):
  """If XLA computes a payload twice, one of some 500,000 entries has another level."""
  tx = parts.compressed_mean(compressor, memories.reference())
  _, state = run(tx, jnp.zeros((W, D)), updates_that_cancel(), amplitude=1.0)
  references = np.asarray(state.memory.reference, np.float64)
  received = np.asarray(state.memory.received)
  np.testing.assert_allclose(received[0], references.mean(0), atol=5e-7)


@pytest.mark.sampled
@pytest.mark.parametrize(
  'name', ['scaffold', 'bvr_l_sgd', 'gradient_tracking', 'diana']
)
def test_corrections_stay_at_the_optimum(name):
  """Where a constant rate reaches the optimum, it also stays there."""
  row = methods.ROWS[name]
  tx = row.make(row.rate, axis_name=methods.AXIS)
  models, _ = methods.trajectory(tx, STEPS)
  best = methods.optimum(*methods.problem(row.spread))
  np.testing.assert_allclose(models[-1].mean(0), best, rtol=1e-4, atol=1e-5)


def test_dual_prices_keep_their_sum():
  """Worker w minimizes |t - w|^2 / 2, so all t become 1.5, and stay there."""
  tx = transforms.ascend_dual(
    RING, axis_name=parts.AXIS, convexity=1, smoothness=1, inner_steps=1
  )
  centers = jnp.arange(4.0)[:, None]

  def update(updates, state, params=None):
    # The updates are the centers.
    gradients, grad_fn = transforms.gradients_of(lambda t: t - updates, params)
    return tx.update(gradients, state, params, grad_fn=grad_fn)

  solver = optax.GradientTransformationExtraArgs(tx.init, update)
  params, state = run(solver, jnp.zeros((W, 1)), centers)
  np.testing.assert_allclose(params, 1.5, atol=1e-5)
  np.testing.assert_allclose(state.price.sum(0), 0, atol=1e-5)

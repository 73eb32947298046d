"""Published systems with sharded optimizer states, by hand; and Muon with owners of matrices."""

from __future__ import annotations

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from jax_dsgd import algorithms, compressors, memories, runtime, transforms

AXIS = 'workers'
W = 8
D = 20
RATE = 0.05
MOMENTUM = 0.9

# As published, two of them send gradients in four bits, and remember nothing.
pytestmark = pytest.mark.filterwarnings('ignore:.* is biased')

four_bits = compressors.scaled_blocks(4)
eight_bits = compressors.scaled_blocks(8)


def sharded(compressor=four_bits, *, memory, server, server_compressor=None):
  return transforms.sharded(
    optax.sgd(RATE, MOMENTUM),
    compressor,
    axis_name=AXIS,
    memory=memory,
    server=server,
    server_compressor=server_compressor,
  )


def zero_plus_plus():
  return sharded(
    memory=memories.none(), server=None, server_compressor=eight_bits
  )


def loco():
  return sharded(
    memory=memories.residual(release=0.2),
    server=None,
    server_compressor=eight_bits,
  )


def sdp4bit():
  return sharded(memory=memories.none(), server=memories.residual())


@pytest.fixture(scope='module')
def problem(quadratics):
  return quadratics(skew=1.0)


def to_chunks(x):
  """[..., 20] becomes [..., 8, 3]."""
  padding = [(0, 0)] * (x.ndim - 1) + [(0, 4)]
  return np.pad(x, padding).reshape(*x.shape[:-1], W, 3)


def from_chunks(x):
  return x.reshape(*x.shape[:-2], -1)[..., :D]


def quantize(x, bits):
  """Each chunk has one scale."""
  levels = 2 ** (bits - 1) - 1
  scale = np.abs(x).max(-1, keepdims=True) / levels
  return np.round(x / np.where(scale > 0, scale, 1)) * scale


def published(name):
  """The recurrence of the paper, on chunks: owners have exact parameters."""
  exact = np.zeros((W, 3))
  velocity = np.zeros((W, 3))
  buffer = np.zeros((W, W, 3))

  def step(x, gradients):
    nonlocal exact, velocity, buffer
    message = to_chunks(gradients(x)) + buffer
    sent = quantize(message, 4)
    if name == 'loco':
      buffer = 0.8 * buffer + 0.2 * (message - sent)
    velocity = MOMENTUM * velocity + sent.mean(0)
    exact = exact - RATE * velocity
    if name == 'sdp4bit':  # the difference to what all have
      known = to_chunks(x[0])
      return from_chunks(known + quantize(exact - known, 4))
    return from_chunks(quantize(exact, 8))

  return step


@pytest.mark.parametrize('system', [zero_plus_plus, loco, sdp4bit])
def test_a_published_system_by_hand(system, problem):
  models = problem.solve(system(), 30, np.float64).models
  expected = problem.by_hand(published(system.__name__), 30)
  # Messages are float32.
  np.testing.assert_allclose(models, expected, atol=1e-4)


def test_loco_loses_nothing(problem):
  """What all workers received, and what they hold back, are the sum of all gradients."""
  tx = transforms.sharded(
    optax.sgd(1.0),
    four_bits,
    axis_name=AXIS,
    memory=memories.residual(release=0.2),
    server=memories.none(),
    server_compressor=compressors.identity(),
  )
  run = problem.solve(optax.chain(tx, optax.scale(RATE)), 200, np.float64)
  before = np.concatenate([np.zeros((1, W, D)), run.models[:-1]])
  gradients = sum(problem.gradients(x).mean(0) for x in before)
  residual = np.asarray(optax.tree.get(run.state, 'residual')).mean(0)
  received = -run.updates.sum(0)[0] / RATE
  np.testing.assert_allclose(received + residual, gradients, atol=1e-3)
  assert np.abs(residual).max() > 1e-2


def test_a_slow_release_is_no_better_than_plain_error_feedback(quadratics):
  """On workers with different data, and four bits. Without a memory the error is far larger."""
  problem = quadratics(skew=5.0)

  def error(memory):
    """Of the average model over the last 500 steps."""
    tx = transforms.sharded(
      optax.sgd(RATE),
      four_bits,
      axis_name=AXIS,
      memory=memory,
      server=memories.none(),
      server_compressor=compressors.identity(),
    )
    average = problem.solve(tx, 1000).models[500:].mean((0, 1))
    return np.linalg.norm(average - problem.best)

  plain = error(memories.residual())
  slow = error(memories.residual(release=0.2))
  assert plain < 2 * slow < 0.01
  assert error(memories.none()) > 0.1


@pytest.mark.slow
def test_muon_with_owners_is_muon_on_every_worker():
  """Bit for bit, with the matrices of one worker instead of all.

  Operation by operation: XLA rounds fused ones differently in two programs.
  """
  muon = optax.contrib.muon(
    0.1,
    weight_decay=0.1,
    muon_weight_dimension_numbers=optax.contrib.MuonDimensionNumbers(1, 2),
  )
  everywhere = optax.chain(
    transforms.compressed_mean(
      compressors.identity(),
      axis_name=AXIS,
      memory=memories.none(),
      server=memories.none(),
    ),
    optax.partition(
      {'matrix': muon, 'rest': optax.adam(0.1)},
      {'layers': 'matrix', 'scales': 'rest'},
    ),
  )
  owned = algorithms.distributed_muon(0.1, axis_name=AXIS, weight_decay=0.1)
  rng = np.random.default_rng(0)
  # Twelve matrices: eight workers own two each, or zeros in their place.
  shapes = {'layers': (12, 6, 4), 'scales': (12, 4)}
  workers = runtime.emulate(W)
  ones = {name: jnp.ones((W, *shape)) for name, shape in shapes.items()}
  gradients = [
    {
      name: jnp.asarray(rng.normal(size=(W, *shape)), jnp.float32)
      for name, shape in shapes.items()
    }
    for _ in range(2)
  ]

  def train(tx):
    params, state = ones, workers.spmd(tx.init)(ones)
    for gradient in gradients:
      updates, state = workers.spmd(tx.update)(gradient, state, params)
      params = optax.apply_updates(params, updates)
    return params, state

  with jax.disable_jit():
    expected, _ = train(everywhere)
    params, state = train(owned)
  jax.tree.map(np.testing.assert_array_equal, params, expected)
  shapes_of_state = {x.shape[1:] for x in jax.tree.leaves(state.owned_state)}
  # Counters, the coefficients of Newton and Schulz, and moments.
  assert shapes_of_state == {(), (3,), (2, 6, 4), (1, 6)}

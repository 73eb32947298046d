"""Local steps over slow links: published recurrences by hand, and when they do not help."""

from __future__ import annotations

import jax
import numpy as np
import optax
import pytest
from scipy import fft

from jax_dsgd import (
  algorithms,
  compressors,
  ledger,
  memories,
  topologies,
  transforms,
)

AXIS = 'workers'
W = 8
D = 20
RATE = 0.05
PERIOD = 3


@pytest.fixture(scope='module')
def problem(quadratics):
  return quadratics(skew=1.0)


def updates_of(tx, gradients):
  """The updates of worker 0 for gradients [steps, W, ...]."""

  def worker(gradients):
    x = 0 * gradients[0]

    def step(carry, gradient):
      x, state = carry
      update, state = tx.update(gradient, state, x)
      return (x + update, state), update

    return jax.lax.scan(step, (x, tx.init(x)), gradients)[1]

  return np.asarray(jax.jit(jax.vmap(worker, 1, axis_name=AXIS))(gradients))[0]


def tiles_of(shape, tile):
  """The index of each tile in an array [W, *shape]."""
  for corner in np.ndindex(*np.floor_divide(shape, tile)):
    yield (
      ...,
      *(slice(i * n, (i + 1) * n) for i, n in zip(corner, tile, strict=True)),
    )


def mean_over_senders(sent, chosen):
  return sent.sum(0) / np.maximum((chosen != 0).sum(0), 1)


as_the_authors_tile = pytest.mark.parametrize(
  ('shape', 'tile'), [((128, 96), (64, 48)), ((128,), (64,))], ids=str
)


@pytest.mark.sampled
@as_the_authors_tile
def test_sparse_loco_by_hand(shape, tile, largest):
  """64 entries of each tile in four bins, averaged over the workers that sent them."""
  gradients = np.random.default_rng(0).standard_t(3, (3, W, *shape))
  tx = algorithms.sparse_loco(optax.sgd(1.0), 1, axis_name=AXIS)
  residual = 0
  for g, update in zip(gradients, updates_of(tx, gradients), strict=True):
    message = g + 0.95 * residual
    chosen = np.zeros_like(g)
    for at in tiles_of(shape, tile):
      chosen[at] = largest(message[at].reshape(W, -1), 64).reshape(W, *tile)
    sent = chosen.copy()
    for x in sent:
      v = x[x != 0]
      bins = np.clip(np.round((v - v.mean()) / (1.5 * v.std(ddof=1)) + 2), 0, 3)
      x[x != 0] = [v[bins == i].mean() for i in bins]
    residual = message - sent
    np.testing.assert_allclose(
      update, -mean_over_senders(sent, chosen), atol=1e-4
    )


def test_with_all_entries_the_mean_of_senders_is_that_of_all(problem):
  def local_sgd(mean):
    outer = optax.chain(mean, optax.sgd(1.0))
    return transforms.local_steps(optax.sgd(RATE), outer, PERIOD)

  memory = memories.residual()
  everything = compressors.block_top_k(1.0)
  of_senders = transforms.mean_of_senders(
    everything, axis_name=AXIS, memory=memory
  )
  of_all = transforms.mean_over(AXIS)
  np.testing.assert_allclose(
    problem.solve(local_sgd(of_senders), 30).models,
    problem.solve(local_sgd(of_all), 30).models,
    atol=1e-6,
  )


def test_no_loco_sends_one_model_instead_of_two(problem):
  """The published code averages displacements and anchors of a pair."""
  rate, momentum = 0.7, 0.5
  pairs = topologies.random_pairs(W, 16, seed=0)
  anchor, m, t = np.zeros((W, D)), np.zeros((W, D)), 0

  def step(x, gradients):
    nonlocal anchor, m, t
    x = x - RATE * gradients(x)
    t += 1
    if t % PERIOD:
      return x
    mix = pairs.matrix(t // PERIOD - 1)
    m = (
      momentum * m
      + rate * (mix @ (x - anchor))
      + rate * (mix @ anchor - anchor)
    )
    anchor = anchor + m
    return anchor

  tx = algorithms.no_loco(optax.sgd(RATE), pairs, PERIOD, axis_name=AXIS)
  models = problem.solve(tx, 90, np.float64).models
  np.testing.assert_allclose(models, problem.by_hand(step, 90), atol=1e-9)


def test_geo_mesh_by_hand(problem, signs):
  """Unequal steps, one rate for all, and signs of displacements weighted by tokens."""
  steps = np.array([4, 4, 3, 3, 2, 2, 1, 1])
  anchor, residual, t = np.zeros(D), np.zeros((W, D)), 0

  def step(x, gradients):
    nonlocal anchor, residual, t
    rate = RATE if t < 30 else RATE / 2
    is_training = steps > t % 4
    x = np.where(is_training[:, None], x - rate * gradients(x), x)
    t += 1
    if t % 4:
      return x
    message = (steps / steps.mean())[:, None] * (anchor - x) + residual
    residual = message - signs(message)
    anchor = anchor - signs(message).mean(0)
    return anchor

  def make(learning_rate):
    return algorithms.geo_mesh(
      optax.sgd(learning_rate), 4, axis_name=AXIS, steps=steps
    )

  schedule = optax.piecewise_constant_schedule(RATE, {30: 0.5})
  tx = optax.inject_hyperparams(make)(learning_rate=schedule)
  models = problem.solve(tx, 60, np.float64).models
  # Messages are float32.
  np.testing.assert_allclose(models, problem.by_hand(step, 60), atol=1e-5)


def test_geo_mesh_is_faster_on_like_data_and_biased_on_unlike_data(quadratics):
  """A round lasts as long in both runs; workers are up to 4 times as fast as the slowest."""
  by_speed = [4, 4, 3, 3, 2, 2, 1, 1]

  def error(problem, rounds, steps):
    tx = algorithms.geo_mesh(optax.sgd(RATE), 4, axis_name=AXIS, steps=steps)
    models = problem.solve(tx, 4 * rounds).models
    return problem.error(models) / np.linalg.norm(problem.best)

  alike = quadratics(skew=0.0, variety=0.0)
  assert error(alike, 30, by_speed) < error(alike, 30, [1] * W) / 2
  unlike = quadratics(skew=3.0)
  assert error(unlike, 2000, by_speed) > 5 * error(unlike, 2000, [1] * W)


@pytest.mark.parametrize(
  ('arguments', 'message'),
  [
    (
      {'steps': [2, 0]},
      r'geo_mesh: steps\[1\] must be finite and > 0, got 0.0',
    ),
    ({'steps': [2, 1.5]}, 'steps must be one integer >= 0 per worker'),
    ({'tokens': [-1, 3]}, r'geo_mesh: tokens\[0\] must be finite and > 0'),
  ],
)
def test_geo_mesh_refuses(arguments, message):
  with pytest.raises(ValueError, match=message):
    algorithms.geo_mesh(optax.sgd(RATE), 4, axis_name=AXIS, **arguments)


@pytest.mark.sampled
@as_the_authors_tile
def test_demo_by_hand(shape, tile, largest):
  """32 coefficients of the cosine transform of each tile."""
  gradients = np.random.default_rng(0).normal(size=(3, W, *shape))
  tx = algorithms.demo(RATE, axis_name=AXIS, decay=0.9)
  cosine = {'axes': range(-len(tile), 0), 'norm': 'ortho'}
  momentum = 0
  for g, update in zip(gradients, updates_of(tx, gradients), strict=True):
    momentum = 0.9 * momentum + RATE * g
    for at in tiles_of(shape, tile):
      coefficients = fft.dctn(momentum[at], **cosine).reshape(W, -1)
      chosen = largest(coefficients, 32).reshape(W, *tile)
      momentum[at] -= fft.idctn(chosen, **cosine)
      mean = fft.idctn(mean_over_senders(chosen, chosen), **cosine)
      np.testing.assert_allclose(update[at], -RATE * np.sign(mean), atol=1e-6)


@pytest.mark.slow
def test_a_prime_vocabulary_is_padded_to_whole_tiles():
  tx = algorithms.sparse_loco(optax.sgd(1.0), 1, axis_name=AXIS)
  g = np.zeros((2, 79, 64), np.float32)
  g[:, 78] = 1
  step = jax.vmap(lambda g: tx.update(g, tx.init(g), g), axis_name=AXIS)
  updates, state = jax.jit(step)(g)
  np.testing.assert_array_equal(updates, -g)
  assert ledger.bytes_sent(state)[0] == 2 * 64 * 18 / 8 + 16 + 4


@pytest.mark.slow
@pytest.mark.parametrize('basis', [4, transforms.cosine_basis(4)])
def test_in_a_basis_every_leaf_is_restored(basis):
  """A transform of all coefficients acts as without a basis."""
  tx = transforms.in_basis(optax.trace(0.5), basis, matrix_axes=[('0', (2, 0))])
  kernel = np.random.default_rng(0).normal(size=(2, 5, 9))
  updates = [
    np.float32(kernel),
    np.arange(7, dtype=np.float32),
    np.ones((), np.float32),
  ]
  state = tx.init(updates)
  for share in (1.0, 1.5, 1.75):
    restored, state = tx.update(updates, state)
    for x, y in zip(updates, jax.tree.leaves(restored), strict=True):
      np.testing.assert_allclose(y, share * x, atol=1e-5)


def test_in_basis_refuses_a_matrix_that_is_not_orthonormal():
  with pytest.raises(ValueError, match='basis must be an orthonormal matrix'):
    transforms.in_basis(optax.identity(), np.ones((4, 4)))


def test_cocktail_sgd_is_the_published_recurrence(problem, largest):
  """Published with two models per worker: its own one, and the common one."""

  def compress(x, k):
    chosen = largest(x, k)
    scale = np.abs(chosen).max(-1, keepdims=True) / 7
    return np.round(chosen / np.where(scale > 0, scale, 1)) * scale

  common, own, answer_residual = np.zeros(D), np.zeros((W, D)), np.zeros((W, 3))

  def step(_, gradients):
    nonlocal common, own, answer_residual
    own = own - RATE * gradients(own)
    # Each worker averages 3 of the entries, which are padded to 24.
    parts = np.pad(own - common, ((0, 0), (0, 4))).reshape(W, W, 3)
    sent = compress(parts, 2)
    total = sent.mean(0) + answer_residual
    answer = compress(total, 2)
    answer_residual = total - answer
    answer = answer.reshape(-1)[:D]
    own = own - sent.reshape(W, -1)[:, :D] + answer
    common = common + answer
    return common

  tx = algorithms.cocktail_sgd(
    optax.sgd(RATE), 1.0, axis_name=AXIS, largest=0.5
  )
  models = problem.solve(tx, 30, np.float64).models
  np.testing.assert_allclose(models, problem.by_hand(step, 30), atol=1e-5)


@pytest.mark.parametrize('release', [1.0, 0.2])
def test_a_residual_loses_nothing_however_slowly_it_is_released(
  problem, release
):
  """The sum of what was sent, and the residual, are the sum of all gradients."""
  mean = transforms.compressed_mean(
    compressors.scaled_blocks(4),
    axis_name=AXIS,
    memory=memories.residual(release=release),
  )
  run = problem.solve(optax.chain(optax.sgd(RATE), mean), 200, np.float64)
  before = np.concatenate([np.zeros((1, W, D)), run.models[:-1]])
  gradients = sum(problem.gradients(x).mean(0) for x in before)
  residual = np.asarray(optax.tree.get(run.state, 'residual')).mean(0)
  np.testing.assert_allclose(
    run.updates.sum(0)[0] + residual, -RATE * gradients, atol=1e-4
  )
  assert np.abs(residual).max() > 1e-4


@pytest.mark.parametrize(
  ('numbers', 'message'),
  [
    ({'decay': 0.0}, r'residual: decay must be a number in \(0, 1\], got 0.0'),
    ({'release': 2}, r'residual: release must be a number in \(0, 1\], got 2'),
    ({'keep': 1.0}, r'residual: keep must be a number in \[0, 1\), got 1.0'),
  ],
)
def test_residual_refuses(numbers, message):
  with pytest.raises(ValueError, match=message):
    memories.residual(**numbers)

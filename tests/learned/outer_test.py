"""The learned optimizer against plain loops over its formulas, and its place in local steps."""

import math

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from jax_dsgd import learned, ledger, runtime, transforms
from jax_dsgd.learned import _features, _network

AXIS = 'workers'
DECAYS = (0.9, 0.99, 0.999)
TAUS = (1, 3, 10, 30, 100, 300, 1e3, 3e3, 1e4, 3e4, 1e5)


def theta_of(displacements=1, seed=0):
  """Weights whose decays are not the initial ones."""
  theta = learned.initial_theta(
    jax.random.key(seed), displacements=displacements
  )
  rng = np.random.default_rng(seed)
  return jax.tree.map(
    lambda x: x if x.any() else jnp.float32(rng.normal(0, 0.03, x.shape)), theta
  )


# A plain optimizer: loops over the entries, in float64.


def rsqrt(x):
  return 1 / math.sqrt(max(x, 1e-9))


class Reference:
  """The learned optimizer of one leaf, entry by entry."""

  def __init__(self, theta, shape):
    self.theta = jax.tree.map(lambda x: np.asarray(x, np.float64), theta)
    self.shape = shape
    self.entries = list(np.ndindex(*shape))
    self.count = 0
    self.m = np.zeros((3, *shape))
    self.v = np.zeros(shape)
    self.full = np.zeros((3, *shape))  # of a vector
    if len(shape) == 2:  # the first dimension is the larger one
      self.row = np.zeros((3, shape[1]))
      self.col = np.zeros((3, shape[0]))

  def decay(self, name, i, initial):
    offset = self.theta['decay_offsets'][name][i]
    return 1 - math.exp(10 * (math.log(1 - initial) / 10 + offset))

  def accumulate(self, delta):
    d = min(max(self.decay('square', 0, 0.999), 0), 1)
    self.v = d * self.v + (1 - d) * delta**2
    for i, initial in enumerate(DECAYS):
      d = self.decay('momentum', i, initial)
      self.m[i] = d * self.m[i] + (1 - d) * delta
      d = min(max(self.decay('factored', i, initial), 0), 1)
      square = delta**2 + 1e-30
      if len(self.shape) == 2:
        self.row[i] = d * self.row[i] + (1 - d) * square.mean(0)
        self.col[i] = d * self.col[i] + (1 - d) * square.mean(1)
      else:
        self.full[i] = d * self.full[i] + (1 - d) * square

  def raw_features(self, deltas, x, entry):
    delta = deltas.mean(0)[entry]
    m = [self.m[i][entry] for i in range(3)]
    scale = 1 / math.sqrt(self.v[entry] + 1e-6)
    if len(self.shape) == 2:
      row = [self.row[i][entry[1]] for i in range(3)]
      col = [self.col[i][entry[0]] for i in range(3)]
      fac = [
        rsqrt(row[i] / (self.row[i].mean() + 1e-9)) * rsqrt(col[i])
        for i in range(3)
      ]
      fac_g = [delta * f for f in fac]
      fac_m = [m[i] * fac[i] for i in range(3)]
    else:
      row = col = [self.full[i][entry] for i in range(3)]
      fac_g = [delta * rsqrt(r + 1e-9) for r in row]
      fac_m = [m[i] / math.sqrt(row[i] + 1e-6) for i in range(3)]
    return [
      *(d[entry] for d in deltas),
      x[entry],
      *m,
      self.v[entry],
      *(mi * scale for mi in m),
      scale,
      *fac_g,
      *row,
      *col,
      *(1 / math.sqrt(r + 1e-8) for r in row),
      *(1 / math.sqrt(c + 1e-8) for c in col),
      *fac_m,
    ]

  def inputs(self, deltas, x):
    """All inputs of every entry, [entries, 38 + n]; `deltas` are [n, ...]."""
    self.accumulate(deltas.mean(0))
    raw = np.array([self.raw_features(deltas, x, e) for e in self.entries])
    for j in range(raw.shape[1]):
      mean_square = sum(f * f for f in raw[:, j]) / len(raw)
      raw[:, j] /= math.sqrt(1e-5 + mean_square)
    time = [math.tanh(self.count / tau - 1) for tau in TAUS]
    self.count += 1
    return np.array([[*row, *time] for row in raw])

  def step(self, deltas, x):
    """The update of the parameters."""
    new = np.zeros(self.shape)
    inputs = self.inputs(deltas, x)
    for entry, hidden in zip(self.entries, inputs, strict=True):
      for i in range(3):
        layer = self.theta[f'layer_{i}']
        hidden = hidden @ layer['kernel'] + layer['bias']
        hidden = np.maximum(hidden, 0) if i < 2 else hidden
      new[entry] = -1e-3 * hidden[0] * math.exp(1e-3 * hidden[1])
    return new


@pytest.mark.parametrize('shape', [(3, 2), (3,)])
def test_all_inputs_equal_those_of_plain_loops(shape):
  theta = theta_of()
  reference = Reference(theta, shape)
  rng = np.random.default_rng(1)
  x = np.float32(rng.normal(size=shape))
  accumulators = jax.jit(_features.new_accumulators)(x)

  @jax.jit
  def inputs(accumulators, delta, count):
    new = _features.accumulate(accumulators, delta, theta['decay_offsets'])
    groups = _features.features(
      delta[None], delta[None], x, new, _features.mean_rows(new)
    )
    whole = [jnp.broadcast_to(f, (len(f), *shape)) for f in groups]
    features = jnp.concatenate(whole).reshape(28, -1)
    scale = jax.lax.rsqrt(1e-5 + jnp.mean(features**2, 1))
    return new, scale[:, None] * features, _features.time_features(count)

  for count in range(4):
    delta = np.float32(0.1 * rng.normal(size=shape))
    expected = reference.inputs(np.float64(delta)[None], x)
    accumulators, features, time = inputs(accumulators, delta, count)
    assert expected.shape == (x.size, 39)
    np.testing.assert_allclose(
      features.T, expected[:, :28], rtol=1e-6, atol=1e-6
    )
    np.testing.assert_allclose(time, expected[0, 28:], rtol=1e-6, atol=1e-6)


@pytest.mark.parametrize(
  ('displacements', 'shape'),
  [(1, (7, 3)), (2, (3, 7)), (2, (2, 3, 7)), (1, (13,))],
)
def test_blocks_do_not_change_the_step(displacements, shape, monkeypatch):
  """The last block of each leaf overlaps the one before."""
  theta = theta_of(displacements)
  rng = np.random.default_rng(3)
  x = np.float32(rng.normal(size=shape))
  sent = np.float32(rng.normal(size=(displacements, *shape)))

  @jax.jit
  def steps(sent, x):
    accumulators = _features.accumulate(
      _features.new_accumulators(x), -sent.mean(0), theta['decay_offsets']
    )
    results = []
    for entries in (1000, 6):
      monkeypatch.setattr(_network, '_BLOCK_ON_CPU', entries)
      time = _features.time_features(0)
      results.append(_network.step(theta, sent, x, accumulators, time))
    return results

  whole, in_blocks = steps(sent, x)
  assert whole.shape == shape
  np.testing.assert_allclose(in_blocks, whole, rtol=1e-5, atol=1e-9)


def test_blocks_on_a_mesh(monkeypatch):
  monkeypatch.setattr(_network, '_BLOCK_ON_CPU', 6)
  outer = learned.learned_outer(theta_of(), axis_name=AXIS)
  x = np.random.default_rng(4).normal(size=(2, 7, 3)).astype(np.float32)
  emulated = runtime.emulate(2)
  on_mesh = runtime.on_mesh(runtime.make_mesh(workers=2), AXIS)
  results = [
    workers.spmd(lambda x: outer.update(x, outer.init(x), x)[0])(x)
    for workers in (emulated, on_mesh)
  ]
  np.testing.assert_allclose(*results, rtol=1e-5, atol=1e-9)


def rounds(tx, params, gradient, count, steps=1):
  """The models [rounds, W, ...] after each round of emulated workers, and the last state."""

  def worker(index, x):
    def step(carry, _):
      x, state = carry
      updates, state = tx.update(gradient(x, index), state, x)
      return (optax.apply_updates(x, updates), state), x

    def one_round(carry, _):
      carry, _ = jax.lax.scan(step, carry, length=steps)
      return carry, carry[0]

    (_, state), history = jax.lax.scan(one_round, (x, tx.init(x)), length=count)
    return history, state

  workers = runtime.emulate(len(jax.tree.leaves(params)[0]))
  history, state = workers.spmd(worker)(jnp.arange(workers.count), params)
  return jax.tree.map(lambda x: np.moveaxis(x, 0, 1), history), state


def test_one_worker_and_one_step_are_the_plain_optimizer():
  """Then both variants are one: theta has 39 inputs in both."""
  theta = theta_of()
  start = np.random.default_rng(2).normal(size=(1, 3, 2)).astype(np.float32)
  outer = learned.learned_outer(theta, axis_name=AXIS)
  tx = transforms.local_steps(optax.sgd(0.1), outer, 1)
  models, _ = rounds(tx, start, lambda x, _: x - 1, 5)

  reference = Reference(theta, (3, 2))
  x = np.float64(start[0])
  for t in range(5):
    x = x + reference.step(-0.1 * (x - 1)[None], x)
    np.testing.assert_allclose(models[t][0], x, atol=1e-6)


def gradient_of(x, index):
  """Workers have different minima."""
  return jax.tree.map(lambda x: x - jnp.sin(index + x), x)


@jax.jit
def train(theta, places):
  outer = learned.learned_outer(theta, axis_name=AXIS)
  tx = transforms.local_steps(optax.sgd(0.3), outer, 2)
  start = {'w': jnp.ones((4, 3, 2)), 'b': jnp.zeros((4, 3))}
  models, state = rounds(
    tx, start, lambda x, i: gradient_of(x, places[i]), 3, steps=2
  )
  return jax.tree.map(lambda x: x[-1], models), state


def run(theta, order=(0, 1, 2, 3)):
  """The model of four workers after three rounds, and the last state."""
  last, state = train(theta, jnp.array(order))
  for rows in jax.tree.leaves(last):
    np.testing.assert_allclose(rows, rows[:1].repeat(4, 0), atol=1e-7)
  return np.concatenate([x[0].ravel() for x in jax.tree.leaves(last)]), state


@pytest.mark.slow
def test_permuted_workers():
  """LOpt-A does not see the order, and LAgg-A only by the weights of its first layer."""
  mixed = (2, 0, 3, 1)
  theta = theta_of()
  np.testing.assert_allclose(run(theta)[0], run(theta, mixed)[0], atol=1e-6)

  theta = theta_of(displacements=4)
  theta['layer_0']['kernel'] = 10 * theta['layer_0']['kernel']
  assert np.abs(run(theta)[0] - run(theta, mixed)[0]).max() > 1e-4
  kernel = theta['layer_0']['kernel']
  theta['layer_0']['kernel'] = kernel.at[:4].set(kernel[:1])
  np.testing.assert_allclose(run(theta)[0], run(theta, mixed)[0], atol=1e-6)


def test_all_displacements_cost_more_on_the_link():
  model = 4 * 9
  _, state = run(theta_of())
  assert ledger.bytes_sent(state).tolist() == [3 * model] * 4
  assert ledger.bytes_on_link(state).tolist() == [3 * 1.5 * model] * 4
  _, state = run(theta_of(displacements=4))
  assert ledger.bytes_sent(state).tolist() == [3 * model] * 4
  assert ledger.bytes_on_link(state).tolist() == [3 * 3 * model] * 4


def test_a_worker_that_does_not_take_part_was_not_displaced():
  outer = learned.learned_outer(theta_of(displacements=2), axis_name=AXIS)

  @jax.jit
  def step(deltas, active):
    params = jnp.ones((2, 3))
    state = jax.vmap(outer.init)(params)
    control = transforms.Control(active=active)
    update = jax.vmap(outer.update, axis_name=AXIS)
    return update(deltas, state, params, control=control)[0]

  own = np.arange(3.0, dtype=np.float32)
  absent = step(np.stack([own, own * np.nan]), np.array([True, False]))
  still = step(np.stack([own, own * 0]), np.array([True, True]))
  np.testing.assert_array_equal(absent, still)
  assert absent.any()


def with_leaf(name, shape):
  theta = theta_of()
  group, leaf = name.split('/')
  return theta | {group: theta[group] | {leaf: jnp.zeros(shape)}}


@pytest.mark.parametrize(
  ('theta', 'message'),
  [
    ({'w': 1}, 'theta must be weights as from initial_theta, .* got dict'),
    (with_leaf('layer_0/kernel', (28, 32)), 'theta must have 38 inputs .* 28'),
    (
      with_leaf('layer_1/kernel', (32, 9)),
      r"leaf 'layer_1/kernel' of theta must have shape \(32, 32\), got \(32, 9\)",
    ),
    (
      'lopt_b',
      "name must be .*'lopt_a', .* or 'the workdir of a run', got 'lopt_b'",
    ),
  ],
)
def test_theta_of_another_kind_is_refused(theta, message):
  with pytest.raises(ValueError, match=message) as error:
    learned.learned_outer(theta, axis_name=AXIS)
  assert '\n' not in str(error.value)


def test_theta_for_another_number_of_workers_is_refused():
  with pytest.raises(ValueError, match='for 4 workers, got one for 3'):
    run(theta_of(displacements=3))


def test_theta_is_saved_and_read(tmp_path):
  theta = theta_of(displacements=2)
  learned.save_theta(str(tmp_path), theta)
  jax.tree.map(
    np.testing.assert_array_equal, learned.trained_theta(str(tmp_path)), theta
  )

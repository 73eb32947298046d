"""The radial mean: by hand, its length, its single message, and where it does harm."""

from __future__ import annotations

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from jax_dsgd import ledger, runtime, transforms

AXIS = 'workers'


def mean_of(updates, *, plain=None, **control):
  """The radial mean that the first worker receives."""
  tx = transforms.radial_mean(axis_name=AXIS, plain=plain)
  workers = runtime.emulate(len(jax.tree.leaves(updates)[0]))

  def step(updates, control):
    control = transforms.Control(**control)
    return tx.update(updates, tx.init(updates), control=control)[0]

  rows = workers.spmd(step)(updates, control)
  return jax.tree.map(lambda x: np.asarray(x[0]), rows)


def test_by_hand_with_weights_an_absent_worker_and_one_that_did_not_move():
  rng = np.random.default_rng(0)
  updates = {
    'kernel': rng.normal(size=(5, 4, 3)).astype(np.float32),
    'embedding': rng.normal(size=(5, 6)).astype(np.float32),
  }
  updates['kernel'][1] = 0
  updates['kernel'][3] = np.nan
  weight = np.float32([1, 2, 3, 4, 5])
  active = np.array([1, 1, 1, 0, 1], bool)
  mean = mean_of(updates, plain='*embed*', weight=weight, active=active)

  present = [0, 1, 2, 4]
  share = weight[present] / weight[present].sum()
  u = updates['kernel'][present].reshape(4, -1).astype(np.float64)
  length = np.linalg.norm(u, axis=1)
  v = share @ (u / np.where(length > 0, length, 1)[:, None])
  expected = (share @ length) * v / np.linalg.norm(v)
  np.testing.assert_allclose(mean['kernel'].ravel(), expected, atol=1e-6)
  np.testing.assert_allclose(
    mean['embedding'], share @ updates['embedding'][present], atol=1e-6
  )


@pytest.mark.parametrize(
  ('workers', 'plain_length'), [(2, 0.71), (4, 0.50), (8, 0.35), (16, 0.25)]
)
def test_random_directions_keep_their_length(workers, plain_length):
  """A plain mean is sqrt(workers) times shorter."""
  rng = np.random.default_rng(0)
  u = rng.normal(size=(workers, 20_000)).astype(np.float32)
  u /= np.linalg.norm(u, axis=1, keepdims=True)
  assert np.linalg.norm(u.mean(0)) == pytest.approx(plain_length, abs=0.01)
  assert np.linalg.norm(mean_of(u)) == pytest.approx(1, abs=1e-4)


def test_equal_updates_come_back_and_opposite_ones_cancel():
  u = np.tile(np.float32([3.0, -4.0, 1e-3]), (4, 1))
  np.testing.assert_allclose(mean_of(u), u[0], rtol=1e-6)
  u[:2] *= -1
  assert not mean_of(u).any()


def test_lengths_and_directions_cross_together():
  workers = runtime.on_mesh(runtime.make_mesh(workers=8), AXIS)
  tx = transforms.radial_mean(axis_name=AXIS, plain='b')
  updates = {'a': jnp.ones((8, 100)), 'b': jnp.ones((8, 30)), 'c': jnp.ones(8)}
  step = workers.spmd(lambda u: tx.update(u, tx.init(u)))
  (found,) = ledger.collectives(step.lower(updates).compile().as_text())
  assert found.kind == 'all-reduce'
  # Two leaves have a length.
  assert found.nbytes == 4 * (100 + 30 + 1) + 4 * 2
  assert set(ledger.bytes_sent(step(updates)[1])) == {found.nbytes}


def squared_errors(workers, *, spread):
  """Of the plain and of the radial mean, after SGD with a constant rate on |x - c_w|^2 / 2.

  Args:
    workers: how many there are. Their gradients have noise of size 1 per entry.
    spread: how far apart the workers' minima c_w are, whose mean is 0.
  """
  entries = 50
  rng = np.random.default_rng(0)
  centers = rng.normal(size=(workers, entries))
  centers = jnp.asarray(spread * (centers - centers.mean(0)), jnp.float32)

  def error(mean):
    def worker(center, key):
      def step(carry, key):
        x, state = carry
        noise = jax.random.normal(key, x.shape)
        u, state = mean.update(x - center + noise, state, x)
        x = x - 0.05 * u
        return (x, state), jnp.sum(x**2)

      x = jnp.zeros(entries)
      keys = jax.random.split(key, 2000)
      return jax.lax.scan(step, (x, mean.init(x)), keys)[1][500:].mean()

    keys = jax.random.split(jax.random.key(0), workers)
    return float(runtime.emulate(workers).spmd(worker)(centers, keys)[0])

  return (
    error(transforms.mean_over(AXIS)),
    error(transforms.radial_mean(axis_name=AXIS)),
  )


@pytest.mark.sampled
@pytest.mark.parametrize(('workers', 'ratio'), [(8, 3.0), (16, 4.5)])
def test_near_a_minimum_it_keeps_noise_that_a_mean_removes(workers, ratio):
  plain, radial = squared_errors(workers, spread=0.0)
  assert radial / plain == pytest.approx(ratio, rel=0.3)


def test_on_unlike_data_it_stays_away_from_the_common_minimum():
  """The longer the workers' own gradients are there, the larger is its step."""
  plain, radial = squared_errors(8, spread=10.0)
  assert plain < 1
  assert radial > 50 * plain

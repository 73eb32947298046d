"""Robust means: each rule by hand, in chunks; and what they do against wrong workers."""

from __future__ import annotations

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from jax_dsgd import ledger, runtime, transforms

W = 8
AXIS = 'workers'
ACTIVE = np.array([1, 1, 0, 1, 1, 1, 1, 1], bool)


def by_hand(name, g, v):
  """The rule on whole updates [workers, entries], after the result v."""
  length = np.linalg.norm(g, axis=1, keepdims=True)
  if name == 'coordinate_median':
    return np.median(g, axis=0)
  if name == 'trimmed_mean':
    return np.sort(g, axis=0)[2:-2].mean(0)
  if name == 'norm_clipping':
    return (g * np.minimum(1, np.median(length) / length)).mean(0)
  if name == 'centered_clipping':
    apart = np.linalg.norm(g - v, axis=1, keepdims=True)
    return v + ((g - v) * np.minimum(1, 2 / apart)).mean(0)
  z = 0 * v
  for _ in range(8):
    weight = 1 / np.maximum(np.linalg.norm(g - z, axis=1), 0.1)
    z = weight @ g / weight.sum()
  return z


RULES = {
  'coordinate_median': transforms.coordinate_median(),
  'trimmed_mean': transforms.trimmed_mean(2),
  'geometric_median': transforms.geometric_median(),
  'centered_clipping': transforms.centered_clipping(2.0),
  'norm_clipping': transforms.norm_clipping(),
}


@pytest.mark.parametrize('name', RULES)
def test_rules_by_hand(name):
  """Two steps; worker 2 is not active, and worker 5 sends something infinite."""
  rng = np.random.default_rng(0)
  steps = rng.normal(size=(2, W, 13)).astype(np.float32)
  steps[:, 5, 12] = np.inf
  tx = transforms.robust_mean(RULES[name], axis_name=AXIS)
  workers = runtime.emulate(W)

  def two_steps(steps, active):
    control = transforms.Control(active=active)
    state = tx.init({'a': steps[0, :6], 'b': steps[0, 6:]})
    results = []
    for g in steps:
      updates = {'a': g[:6].reshape(2, 3), 'b': g[6:]}
      state = tx.init(updates) if not results else state
      updates, state = tx.update(updates, state, control=control)
      results.append(jnp.concatenate([updates['a'].reshape(-1), updates['b']]))
    return jnp.stack(results)

  results = workers.spmd(two_steps)(steps.swapaxes(0, 1), ACTIVE)
  honest = np.delete(steps, [2, 5], axis=1).astype(np.float64)
  v = np.zeros(13)
  for t in range(2):
    v = by_hand(name, honest[t], v)
    np.testing.assert_allclose(results[:, t], [v] * W, atol=1e-5)


def test_nothing_is_left_if_nobody_counts():
  tx = transforms.robust_mean(transforms.coordinate_median(), axis_name=AXIS)
  g = jnp.full((W, 3), jnp.nan)
  updates, _ = runtime.emulate(W).spmd(lambda g: tx.update(g, tx.init(g)))(g)
  assert not updates.any()


def errors_against(attack):
  """Distances to the honest optimum, with momentum in front of each mean."""
  rng = np.random.default_rng(0)
  count, wrong, entries = 20, 4, 30
  targets = jnp.asarray(rng.normal(size=(count, entries)) * 0.1, jnp.float32)
  is_wrong = jnp.arange(count) < wrong
  means = {
    'mean': transforms.mean_over(AXIS),
    **{
      name: transforms.robust_mean(RULES[name], axis_name=AXIS)
      for name in ('coordinate_median', 'norm_clipping')
    },
  }

  def train(mean):
    def worker(target, is_wrong, key):
      momentum = optax.ema(0.9, debias=False)

      def step(carry, key):
        x, m, state = carry
        noise = jax.random.normal(key, x.shape)
        g, m = momentum.update(x - target + noise, m)
        honest = jax.lax.pmean(g, AXIS)
        g = jnp.where(is_wrong, attack(honest), g)
        g, state = mean.update(g, state, x)
        return (x - 0.1 * g, m, state), None

      x = jnp.ones(entries)
      carry = (x, momentum.init(x), mean.init(x))
      return jax.lax.scan(step, carry, jax.random.split(key, 300))[0][0]

    keys = jax.random.split(jax.random.key(0), count)
    x = runtime.emulate(count).spmd(worker)(targets, is_wrong, keys)
    return float(jnp.linalg.norm(x[-1] - targets[wrong:].mean(0)))

  return {name: train(mean) for name, mean in means.items()}


@pytest.mark.slow
def test_large_wrong_updates_move_only_the_mean():
  errors = errors_against(lambda honest: -10 * honest)
  plain = errors.pop('mean')
  assert not plain < 10  # it diverges
  assert max(errors.values()) < 1


def test_it_costs_as_much_as_an_all_reduce():
  """Besides one number per worker."""
  tx = transforms.robust_mean(transforms.coordinate_median(), axis_name=AXIS)
  eight = runtime.on_mesh(runtime.make_mesh(workers=W), AXIS)
  x = jnp.zeros((W, 800))
  step = eight.spmd(lambda g: tx.update(g, tx.init(g))[1])
  found = ledger.collectives(step.lower(x).compile().as_text())
  assert sum(c.nbytes for c in found) == 3200 + 400 + 4 * W
  assert ledger.bytes_sent(step(x)).tolist() == [3200 + 400 + 4 * W] * W
  dense = 2 * 3200 * 7 / 8
  assert ledger.bytes_on_link(step(x))[0] == dense + 2 * 4 * 7

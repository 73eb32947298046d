"""Batch statistics and moments after a synchronization: kept, averaged or reset."""

from __future__ import annotations

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from jax_dsgd import ledger, runtime, topologies, transforms

# a dependency of the experiments, not of the library
nnx = pytest.importorskip('flax.nnx')

AXIS = 'workers'
TWO = runtime.emulate(2)


class Normed(nnx.Module):
  """A batch normalization and a linear layer."""

  def __init__(self, rngs):
    # The statistics of the last batch
    self.norm = nnx.BatchNorm(3, momentum=0.0, rngs=rngs)
    self.layer = nnx.Linear(3, 1, rngs=rngs)

  def __call__(self, x):
    return self.layer(self.norm(x))


def trained(on_sync, mix, steps=3):
  """Trains two workers on data of mean 0 and 10.

  Returns their parameters and batch statistics, and the data.
  """
  graph, params, statistics = nnx.split(
    Normed(nnx.Rngs(0)), nnx.Param, nnx.BatchStat
  )
  params, statistics = nnx.to_pure_dict(params), nnx.to_pure_dict(statistics)
  data = np.random.default_rng(0).normal(size=(2, 64, 3)).astype(np.float32)
  data = (
    data
    - data.mean(1, keepdims=True)
    + np.array([0, 10], np.float32)[:, None, None]
  )
  tx = optax.chain(optax.sgd(0.1), mix)

  def step(params, statistics, state, x):
    def loss(params):
      model = nnx.merge(
        graph, nnx.State(params), nnx.State(statistics), copy=True
      )
      value = jnp.mean(model(x) ** 2)
      return value, nnx.to_pure_dict(nnx.state(model, nnx.BatchStat))

    gradients, statistics = jax.grad(loss, has_aux=True)(params)
    updates, state = tx.update(gradients, state, params)
    return (
      optax.apply_updates(params, updates),
      on_sync(statistics, None),
      state,
    )

  rows = TWO.replicate(params), TWO.replicate(statistics)
  state = TWO.spmd(tx.init)(rows[0])
  for _ in range(steps):
    *rows, state = TWO.spmd(step)(*rows, state, data)
  return rows, data


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize(
  'mix',
  [
    transforms.mix_neighbors(topologies.ring(2), axis_name=AXIS),
    transforms.mean_over(AXIS),
    # a server's optimizer
    optax.chain(transforms.mean_over(AXIS), optax.adam(0.1)),
  ],
  ids=['gossip', 'mean', 'server adam'],
)
def test_batch_statistics_are_averaged_or_kept(mix):
  """Their means are 5 on both workers if averaged, else 0 and 10, whatever the outer optimizer."""
  (params, averaged), data = trained(transforms.average_state(AXIS), mix)
  np.testing.assert_allclose(
    averaged['norm']['mean'], np.full((2, 3), 5.0), atol=1e-4
  )
  right = data.var(1).mean(0)
  np.testing.assert_allclose(
    averaged['norm']['var'], np.stack([right] * 2), rtol=1e-4
  )
  assert np.isfinite(jax.tree.leaves(params)[0]).all()
  (_, own), _ = trained(lambda state, params: state, mix)
  np.testing.assert_allclose(
    own['norm']['mean'], [[0.0] * 3, [10.0] * 3], atol=1e-4
  )
  np.testing.assert_allclose(own['norm']['var'], data.var(1), rtol=1e-4)
  for statistics in (averaged, own):
    assert (statistics['norm']['var'] >= 0).all()


def adam_state():
  """Returns Adam, parameters, and the states of two workers after one and after two steps."""
  adam = optax.adam(0.1)
  params = {'x': jnp.zeros(3), 'n': jnp.zeros(())}
  gradients = {'x': jnp.array([1.0, -2.0, 3.0]), 'n': jnp.ones(())}
  _, first = adam.update(gradients, adam.init(params), params)
  _, second = adam.update(
    jax.tree.map(lambda g: 3 * g, gradients), first, params
  )
  states = jax.tree.map(lambda *xs: jnp.stack(xs), first, second)
  return adam, TWO.replicate(params), states


def synchronize(make_on_sync):
  """Returns Adam's state before and after a synchronization."""
  adam, params, state = adam_state()
  on_sync = make_on_sync(adam)
  return state, TWO.spmd(lambda state, params: on_sync(state, params))(
    state, params
  )


def test_moments_are_averaged_and_counters_stay_integers():
  """The mean of the counters 1 and 2 would be 1.5."""
  before, after = synchronize(lambda adam: transforms.average_state(AXIS))
  assert before[0].count.tolist() == after[0].count.tolist() == [1, 2]
  assert after[0].count.dtype == jnp.int32
  for moment in ('mu', 'nu'):
    old, new = getattr(before[0], moment), getattr(after[0], moment)
    for leaf in ('x', 'n'):
      right = np.stack([np.mean(old[leaf], axis=0)] * 2)
      np.testing.assert_allclose(new[leaf], right, rtol=1e-6)
      assert new[leaf].shape == old[leaf].shape
  assert (after[0].nu['x'] > 0).all()


def test_moments_are_reset_and_counters_continue():
  before, after = synchronize(transforms.reset_state)
  assert before[0].count.tolist() == after[0].count.tolist() == [1, 2]
  assert after[0].count.dtype == jnp.int32
  assert not np.any(after[0].mu['x']) and not np.any(after[0].nu['x'])
  assert np.any(before[0].mu['x'])


def test_moments_are_kept():
  before, after = synchronize(lambda adam: lambda state, params: state)
  assert all(
    map(np.array_equal, jax.tree.leaves(before), jax.tree.leaves(after))
  )


def test_local_steps_call_on_sync_at_the_end_of_a_round():
  """In two rounds of two steps, Adam's moments agree after a round, and not inside it."""
  adam = optax.adam(0.1)
  outer = optax.chain(transforms.mean_over(AXIS), optax.sgd(1.0))
  target = jnp.array([[1.0, -1.0], [4.0, 2.0]])

  def moments(on_sync):
    tx = transforms.local_steps(adam, outer, 2, on_sync=on_sync)
    step = TWO.spmd(lambda x, state, c: tx.update(x - c, state, x))
    x = jnp.zeros((2, 2))
    state = TWO.spmd(tx.init)(x)
    found = []
    for _ in range(4):
      updates, state = step(x, state, target)
      x = x + updates
      found.append(np.asarray(optax.tree.get(state, 'nu')))
    counts = np.asarray(optax.tree.get(state.inner, 'count'))
    assert counts.tolist() == [4, 4]
    return found

  def distance(rows):
    return np.abs(rows[0] - rows[1]).max()

  averaged = moments(transforms.average_state(AXIS))
  kept = moments(None)
  assert distance(averaged[0]) > 0 and distance(averaged[1]) < 1e-9 < distance(
    averaged[2]
  )
  assert distance(averaged[3]) < 1e-9 < distance(kept[3])
  fresh = moments(transforms.reset_state(adam))
  assert not fresh[1].any() and fresh[2].any() and not fresh[3].any()


def test_each_field_is_averaged_with_its_own_period_and_counted():
  """DES-LOC: the parameters in every round, and the moments in every third and sixth."""
  average = transforms.average_state(AXIS, periods={'mu': 3, 'nu': 6})
  outer = optax.chain(transforms.mean_over(AXIS), optax.sgd(1.0))
  tx = transforms.local_steps(optax.adam(0.1), outer, 2, on_sync=average)
  x = jnp.zeros((2, 10))
  state = TWO.init(tx, x)
  update = TWO.spmd(tx.update)
  are_equal = {'mu': [], 'nu': []}
  for step in range(1, 25):
    _, state = update(x + jnp.array([[1.0], [2.0]]), state, x)
    for name, steps in are_equal.items():
      steps += [step] * int(not np.ptp(getattr(state.inner[0], name)))
  assert are_equal == {'mu': [6, 12, 18, 24], 'nu': [12, 24]}
  assert ledger.bytes_sent(state).tolist() == [40 * (12 + 4 + 2)] * 2
  assert not ledger.is_modeled(state)


def test_periods_need_their_fields_and_the_rounds():
  outer = transforms.mean_over(AXIS)
  average = transforms.average_state(AXIS, periods={'momentum': 2})
  tx = transforms.local_steps(optax.adam(0.1), outer, 2, on_sync=average)
  x = jnp.zeros((2, 10))
  with pytest.raises(ValueError, match="must name fields .* got 'momentum'"):
    TWO.spmd(tx.update)(x, TWO.init(tx, x), x)
  with pytest.raises(ValueError, match='must itself be the on_sync'):
    average(x, x)
  with pytest.raises(ValueError, match="the period of 'mu' must be"):
    transforms.average_state(AXIS, periods={'mu': 0})


def test_an_average_raises_if_no_transform_has_a_counter():
  own_mean = optax.stateless(lambda x, _: -jax.lax.pmean(x, AXIS))
  average = transforms.average_state(AXIS)
  x = jnp.zeros((2, 10))

  def trace(inner):
    tx = transforms.local_steps(inner, own_mean, 2, on_sync=average)
    jax.eval_shape(TWO.spmd(tx.update), x, TWO.init(tx, x), x)

  trace(optax.sgd(0.1))  # It has no state to send.
  with pytest.raises(ValueError, match='the ledger would omit'):
    trace(optax.adam(0.1))

"""The methods on non-IID data, and gossip with many workers."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from jax_dsgd import compressors, memories, runtime, transforms
from jax_dsgd._internal import leaves, membership
from jax_dsgd.transforms._methods import choco
from tests.laws.methods_test import (
  METHODS,
  NON_IID,
  noisy,
  rows_of,
  trace_step,
  trained,
  trainer,
)

MINIMA = np.float32([-1, -1, -1, 7])  # Their mean is 1, and their median -1.
ADAM = optax.adam(optax.linear_schedule(0.02, 0.0, 3000))
START = jnp.zeros(128)
corrected = pytest.mark.parametrize('name', NON_IID)


def skewed(params, worker, step):
  return noisy(params, worker, step) + 1 - jnp.asarray(MINIMA)[worker]


@functools.cache
def run_of(name):
  """The rows after 200 steps, and the trainer."""
  tx = METHODS[name](ADAM)
  train = trainer(tx, skewed, runtime.emulate(4))
  return train(rows_of((START, tx.init(START)), 4), 0, 200), train


def assert_sums_to_zero(state):
  dual = np.asarray(optax.tree.get(state, 'dual'))
  assert np.abs(dual).mean() > 0.05
  np.testing.assert_allclose(dual.sum(0), 0, atol=2e-3)


@pytest.mark.slow
@corrected
@pytest.mark.sampled
def test_the_dual_variables_lead_to_the_minimum_of_the_mean_loss(name):
  middle, train = run_of(name)
  params, _ = train(middle, 200, 3000)
  assert params.mean() == pytest.approx(1, abs=0.1)
  assert_sums_to_zero(middle[1])


@corrected
@pytest.mark.sampled
def test_the_default_corrects_only_the_leaves_that_differ(name):
  """Lion has no second moment, so its steps lead to the median without a dual variable."""

  def gradient(params, worker, step):
    return {
      'iid': noisy(params['iid'], worker, step + 5000),
      'skewed': skewed(params['skewed'], worker, step),
    }

  tx = METHODS[name](optax.lion(optax.linear_schedule(0.02, 0.0, 1600)))
  params, state = trained(
    tx, gradient, {'iid': START, 'skewed': START}, 4, 1600
  )
  assert params['skewed'].mean() == pytest.approx(1, abs=0.15)
  dual = jax.tree.map(lambda x: np.abs(x).mean(), optax.tree.get(state, 'dual'))
  assert dual['iid'] < 0.02 and dual['skewed'] > 2


@corrected
@pytest.mark.parametrize(
  ('optimizer', 'is_plain'),
  [
    (optax.sgd(0.1, 0.9), True),
    (optax.adam(0.1), False),
    (optax.sign_sgd(0.1), False),
    (optax.chain(optax.clip(1.0), optax.sgd(0.1)), False),
    (optax.chain(optax.sgd(0.1), optax.contrib.reduce_on_plateau()), False),
    (
      optax.partition(
        {True: optax.sign_sgd(0.1), False: optax.sgd(0.1)},
        lambda x: x.ndim == 1,
      ),
      False,
    ),
  ],
)
def test_only_plain_sgd_on_one_model_goes_without_a_dual_variable(
  name, optimizer, is_plain
):
  def has_dual(**options):
    state = jax.eval_shape(METHODS[name](optimizer, **options).init, START)
    return bool(leaves.our_fields(state, 'dual'))

  assert has_dual() == (not is_plain or name in ('gossip', 'local_steps'))
  assert has_dual(non_iid=True) and not has_dual(non_iid=False)


@corrected
@pytest.mark.sampled
def test_without_the_correction_the_majority_outweighs_a_faulty_worker(name):
  def gradient(params, worker, step):
    return jnp.where(worker == 0, -100, 1) * noisy(params, worker, step)

  adam = optax.adam(optax.linear_schedule(0.02, 0.0, 800))
  tx = METHODS[name](adam, non_iid=False)
  params, _ = trained(tx, gradient, jnp.zeros((16, 16)), 8, 800)
  assert np.abs(params.mean(0) - 1).mean() < 0.1


@corrected
@pytest.mark.sampled
def test_without_the_correction_unused_rows_inflate_no_second_moment(name):
  chances = -jnp.log(1.0 + jnp.arange(512))
  table, head = np.random.default_rng(0).normal(0, 0.1, (2, 512, 16))
  start = {'table': jnp.float32(table), 'head': jnp.float32(head[:8].T)}

  @jax.grad
  def gradient(params, worker, step):
    key = jax.random.fold_in(jax.random.key(worker), step)
    words = jax.random.categorical(key, chances, shape=[2])
    logits = params['table'][words] @ params['head']
    return -jax.nn.log_softmax(logits)[jnp.arange(2), words % 8].mean()

  tx = METHODS[name](optax.adam(0.003), non_iid=False)
  _, state = trained(tx, gradient, start, 8, 96)
  # The gradients are below 1, and a NaN fails too.
  assert optax.tree.get(state, 'nu')['table'].max() < 1


@corrected
@pytest.mark.sampled
def test_clipped_spikes_leave_the_sum_of_the_dual_variables_zero(name):
  def gradient(params, worker, step):
    # One spike, and later so many in a row that their norm passes for the usual one
    is_spike = (step == 300) | ((step >= 400) & (step < 496))
    spike = jnp.where(is_spike & (worker == 3), 1e14, 0)
    return skewed(params, worker, step).at[5].add(spike)

  tx = METHODS[name](optax.chain(optax.clip_by_global_norm(100.0), ADAM))
  train = trainer(tx, gradient, runtime.emulate(4))
  before = train(rows_of((START, tx.init(START)), 4), 0, 296)
  after = train(before, 296, 328)
  old, new = (optax.tree.get(x[1], 'dual') for x in (before, after))
  assert np.linalg.norm(new - old) < np.linalg.norm(old) / 2
  assert_sums_to_zero(after[1])
  dual = optax.tree.get(train(after, 328, 520)[1], 'dual')
  assert np.abs(dual.sum(0)).max() <= 1e-3 * np.abs(dual).max()


@corrected
@pytest.mark.sampled
def test_a_dual_variable_from_before_the_gate_survives_its_resume(name):
  (params, state), train = run_of(name)
  # Stored formats before 5 have no `control`, so their migration gives it zeros.
  control = optax.tree.zeros_like(optax.tree.get(state, 'control'))
  resumed = train((params, optax.tree.set(state, control=control)), 200, 224)
  whole = train((params, state), 200, 224)
  found, expected = (optax.tree.get(x[1], 'dual') for x in (resumed, whole))
  assert np.linalg.norm(found - expected) < np.linalg.norm(expected) / 2
  assert_sums_to_zero(resumed[1])


@corrected
@pytest.mark.parametrize('optimizer', [optax.adam, optax.lion])
@pytest.mark.sampled
def test_an_open_gate_leaves_unused_rows_where_they_are(name, optimizer):
  is_used = (np.arange(64) % 4 == 0)[:, None]

  def gradient(params, worker, step):
    return is_used * skewed(params, worker, step)

  params, _ = trained(
    METHODS[name](optimizer(0.01)), gradient, jnp.zeros((64, 8)), 4, 1600
  )
  assert np.std(params.mean(0)[1::4]) < 0.1  # Full steps would cover 16.


def with_signs(optimizer):
  signs = transforms.compressed_mean(
    compressors.scaled_sign(), axis_name='workers', memory=memories.residual()
  )
  return transforms.correct_bias(
    lambda mean: optax.chain(optimizer, mean), signs, axis_name='workers'
  )


WITH_DUALS = {**NON_IID, 'correct_bias': with_signs}
RESTING = {
  'adamw': optax.adamw(0.01, weight_decay=0),
  'short memory': optax.adam(0.01, b2=0.95),
  'lion': optax.lion(0.01, weight_decay=0),
  'muon': optax.contrib.muon(0.02),
}


@pytest.mark.sampled
@pytest.mark.parametrize('name', WITH_DUALS)
@pytest.mark.parametrize('optimizer', RESTING)
def test_entries_without_a_gradient_come_to_rest(name, optimizer):
  is_used = (np.arange(16) % 4 > 0)[:, None]

  def gradient(params, worker, step):
    grads = jax.tree.map(lambda x: skewed(x, worker, step), params)
    return {
      'idle': (step < 800) * grads['idle'],
      'fading': jnp.where(step < 800, 1, 1e-6) * grads['fading'],
      'half idle': ((step < 800) | is_used) * grads['half idle'],
      'partly unused': is_used * grads['partly unused'],
    }

  tx = WITH_DUALS[name](RESTING[optimizer])
  keys = 'idle', 'fading', 'half idle', 'partly unused'
  start = dict.fromkeys(keys, jnp.zeros((16, 32)))
  train = trainer(tx, gradient, runtime.emulate(4))
  middle = train(rows_of((start, tx.init(start)), 4), 0, 800)
  end = train(middle, 800, 1600)
  moved = {'partly unused': end[0]['partly unused']}
  # In dense training too, Lion and Muon go on moving as long as their momentum is not 0.
  if optimizer in ('adamw', 'short memory'):
    moved['idle'] = end[0]['idle'] - middle[0]['idle']
    # The idle rows of an active leaf rest once their dual variable has run down.
    moved['half idle'] = (
      train(end, 1600, 2400)[0]['half idle'] - end[0]['half idle']
    )
  if optimizer == 'adamw':
    moved['fading'] = end[0]['fading'] - middle[0]['fading']
  found = {
    k: float(np.mean(x.mean(0)[::4] ** 2) ** 0.5 / 0.01)
    for k, x in moved.items()
  }
  assert max(found.values()) < 16, found  # That is two rounds, of 800 steps.


@pytest.mark.sampled
@pytest.mark.parametrize('name', WITH_DUALS)
def test_at_a_constant_rate_no_bias_remains(name):
  """The workers' minima differ in each entry. A leaking dual variable left a distance of 0.57."""
  minima = np.random.default_rng(0).exponential(size=(4, 16, 8)) ** 2
  minima = np.float32(minima - minima.mean(0))

  def gradient(params, worker, step):
    return noisy(params, worker, step) - jnp.asarray(minima)[worker]

  tx = WITH_DUALS[name](optax.adam(0.003))
  params, _ = trained(tx, gradient, jnp.zeros((16, 8)), 4, 6000)
  assert np.mean((params.mean(0) - 1) ** 2) ** 0.5 < 0.08


@corrected
@pytest.mark.sampled
def test_a_row_that_one_worker_trains_reaches_its_minimum_under_lion(name):
  """The other workers must follow it, or its dual variable would hold the row back."""

  def gradient(params, worker, step):
    return (jnp.arange(16) % 4 == worker)[:, None] * (
      noisy(params, worker, step) - 2
    )

  tx = METHODS[name](optax.lion(0.003, weight_decay=0))
  train, start = trainer(tx, gradient, runtime.emulate(4)), jnp.zeros((16, 32))
  early = train(rows_of((start, tx.init(start)), 4), 0, 1200)
  assert early[0].mean() > 1.1  # If nobody follows, the row is at 0.67.
  assert train(early, 1200, 20_000)[0].mean() == pytest.approx(3, abs=0.1)


@pytest.mark.slow
def test_the_catalog_rests_at_a_learning_rate_of_zero():
  tx = with_signs(optax.adam(optax.linear_schedule(0.02, 0.0, 1500)))
  params, state = trained(tx, skewed, START, 4, 2000)
  assert np.mean((params - 1) ** 2) ** 0.5 < 0.1
  assert np.abs(optax.tree.get(state, 'dual')).max() < 20
  assert_sums_to_zero(state)


@pytest.mark.slow
@corrected
def test_a_restart_of_the_learning_rate_leaves_no_large_dual_variable(name):
  """The scale of the slow steps would give the first long one a million gradients."""
  adam = optax.adam(lambda t: jnp.where(t < 200, 1e-8, 0.02))
  _, state = trained(METHODS[name](adam), skewed, START, 4, 320)
  assert np.abs(optax.tree.get(state, 'dual')).max() < 20
  assert_sums_to_zero(state)


@pytest.mark.parametrize('name', METHODS)
@pytest.mark.sampled
def test_the_client_drift_tells_skew_from_noise(name):
  def gradient(params, worker, step):
    skew = {'iid': noisy, 'skewed': skewed}
    return skew[data](params, worker, step)

  found = {}
  for data in ('iid', 'skewed'):
    options = {'non_iid': False} if name in NON_IID else {}
    _, state = trained(METHODS[name](ADAM, **options), gradient, START, 4, 400)
    found[data] = optax.tree.get(state, 'client_drift')
  assert abs(found['iid'].mean()) < 0.1 and found['skewed'][-1] > 0.3


@pytest.mark.slow
def test_the_dual_variables_settle_although_top_k_delays_them():
  """It sends an entry once in 100 steps. An oscillation leaves an error of 0.03."""
  mean = transforms.compressed_mean(
    compressors.top_k(0.01), axis_name='workers', memory=memories.residual()
  )
  tx = transforms.correct_bias(
    lambda x: optax.chain(optax.adam(0.02), x), mean, axis_name='workers'
  )
  params, state = trained(tx, skewed, jnp.zeros((64, 64)), 4, 1000)
  assert np.mean((params - 1) ** 2) < 0.01
  assert_sums_to_zero(state)


@corrected
@pytest.mark.sampled
def test_the_sum_stays_zero_after_a_resume_from_one_row_or_a_resize(name):
  middle, train = run_of(name)
  copies = rows_of(jax.tree.map(lambda x: x[3], middle), 4)
  resized = membership.new_rows(middle, np.ones(4, bool), 4)
  for rows in (copies, resized):
    assert_sums_to_zero(train(rows, 200, 264)[1])


@corrected
@pytest.mark.sampled
def test_the_dual_variables_restart_when_members_change(name):
  (_, state), _ = run_of(name)
  assert not optax.tree.get(membership.restart_coupled('', state), 'dual').any()
  row = jax.tree.map(lambda x: x[0], state)
  (dual,) = (
    leaves.path_text(path)
    for path, _ in jax.tree.leaves_with_path(row)
    if leaves.path_text(path).endswith('dual')
    and 'residual' not in leaves.path_text(path)
  )
  assert dual in membership.restarted(row, joins=False)


def test_a_residual_per_chunk_is_refused():
  mean = transforms.compressed_mean(
    compressors.scaled_sign(),
    axis_name='workers',
    memory=memories.residual(),
    server=memories.residual(),
  )
  tx = transforms.correct_bias(
    lambda x: optax.chain(ADAM, x), mean, axis_name='workers'
  )
  with pytest.raises(ValueError, match='leave out server='):
    jax.vmap(tx.init, axis_name='workers')(rows_of(START, 4))


@corrected
@pytest.mark.sampled
def test_workers_that_take_turns_reach_the_minimum_of_the_mean_loss(name):
  tx = METHODS[name](optax.lion(optax.linear_schedule(0.02, 0.0, 2400)))

  def update(inputs, state, params):
    grads, step = inputs
    is_active = (step // 8 + jax.lax.axis_index('workers')) % 4 > 0
    control = transforms.Control(active=is_active)
    return tx.update(grads, state, params, control=control)

  def gradient(params, worker, step):
    return skewed(params, worker, step), step

  params, _ = trained(tx._replace(update=update), gradient, START, 4, 2400)
  assert params.mean() == pytest.approx(1, abs=0.4)


def test_the_catalog_refuses_an_inactive_worker():
  tx = transforms.correct_bias(
    lambda x: optax.chain(ADAM, x),
    transforms.mean_over('workers'),
    axis_name='workers',
  )
  update = functools.partial(tx.update, control=transforms.Control(active=True))
  with pytest.raises(ValueError, match='every worker takes part'):
    trace_step(tx._replace(update=update), START, 2)


@pytest.mark.parametrize('count', [*range(2, 34), 100, 127, 512])
def test_gossip_mixes_at_every_size(count):
  topology = choco.default_topology(count)
  matrix = topology.matrix()
  assert topology.row_stochastic
  np.testing.assert_array_equal(matrix, matrix.T)
  assert len(topology.rounds[0].destinations) <= 4
  assert np.linalg.norm(matrix - 1 / count, 2) < np.exp(-1 / 9)


@pytest.mark.slow
@pytest.mark.parametrize('count', [9, 10, 32, 100])
@pytest.mark.sampled
def test_compressed_gossip_reaches_consensus_also_from_one_row(count):
  tx = METHODS['gossip'](optax.adam(optax.linear_schedule(0.05, 0.0, 400)))
  train = trainer(tx, noisy, runtime.emulate(count))
  params = jnp.zeros(64)
  middle = train(rows_of((params, tx.init(params)), count), 0, 21)
  for rows in (middle, rows_of(jax.tree.map(lambda x: x[2], middle), count)):
    params = train(rows, 21, 1200)[0]
    assert np.ptp(params, axis=0).max() < 1e-3
    assert np.mean((params - 1) ** 2) < 0.01

"""At a small learning rate, a method moves each leaf as far as dense training does."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jax_dsgd as dsgd
from tests.laws.methods_test import AXIS, METHODS, trained

STEPS, RATE, BATCH = 400, 1e-3, 32
OPTIMIZERS = {
  'adamw': optax.adamw(RATE),
  'rmsprop': optax.rmsprop(RATE),
  'adagrad': optax.adagrad(RATE),  # Its first value outweighs these gradients.
  'adafactor': optax.adafactor(RATE, min_dim_size_to_factor=16),
  'lion': optax.lion(RATE),
  'sgd': optax.sgd(RATE, momentum=0.9),
}
_RNG = np.random.default_rng(0)
SHAPES = {'bias': (64,), 'kernel': (16, 32), 'table': (64, 8)}
SLOPES = {k: _RNG.standard_normal(x, 'f4') for k, x in SHAPES.items()}
START = {k: np.ones(x, 'f4') for k, x in SHAPES.items()}


@functools.cache
def examples(padding=0.0, signal=0.08):
  """The gradient of each example, [batch, steps, ...]. One looks up four rows of the table."""
  rng = np.random.default_rng(1)
  found = {
    k: signal * x + rng.standard_normal((BATCH, STEPS, *x.shape), 'f4')
    for k, x in SLOPES.items()
  }
  is_used = rng.random((BATCH, STEPS, 64, 1)) < 4 / 64
  found['table'] = is_used * (found['table'] + SLOPES['table'] / 4)
  found['table'][:, :, 0] += padding
  return {k: 0.01 * x for k, x in found.items()}


def run(tx, workers, gradients, state=None):
  """Returns how far the mean model has moved, and the workers' states."""

  def step(carry, grads):
    updates, state = tx.update(grads, carry[1], carry[0])
    return (optax.apply_updates(carry[0], updates), state), None

  def train(grads):
    start = jax.tree.map(jnp.asarray, START)
    return jax.lax.scan(step, (start, state or tx.init(start)), grads)[0]

  batches = {
    k: x.reshape(workers, -1, *x.shape[1:]).mean(1)
    for k, x in gradients.items()
  }
  options = {'xla_backend_optimization_level': 2}
  params, rows = jax.jit(
    jax.vmap(train, axis_name=AXIS), compiler_options=options
  )(batches)
  return {k: np.mean(np.asarray(x) - 1, 0) for k, x in params.items()}, rows


def shares(moved, dense):
  return {
    k: float(np.vdot(moved[k], x) / np.vdot(x, x)) for k, x in dense.items()
  }


def assert_as_far(moved, dense):
  found = shares(moved, dense)
  assert all(0.75 < x < 1.3 for x in found.values()), found


@pytest.mark.sampled
@pytest.mark.parametrize('workers', [8, 2, 32])
@pytest.mark.parametrize('optimizer', OPTIMIZERS)
@pytest.mark.parametrize(
  'name', ['error_feedback', 'compression', 'gossip', 'local_steps']
)
def test_each_leaf_moves_as_far_as_in_dense_training(name, optimizer, workers):
  moved, _ = run(METHODS[name](OPTIMIZERS[optimizer]), workers, examples())
  dense, _ = run(OPTIMIZERS[optimizer], 1, examples())
  if (optimizer, workers) == ('rmsprop', 32):
    # A limit that the manual names: a worker meets a row less than once in this moment's 10 steps.
    assert 0.55 < shares(moved, {'table': dense.pop('table')})['table'] < 0.75
  if (name, optimizer, workers) == ('local_steps', 'lion', 32):
    # The manual names this limit too. A mean of many signs is 2 / pi of what the gain assumes.
    found = shares(moved, dense)
    assert 0.64 < found['kernel'] < 1 and 0.64 < found['bias'] < 1
    # A table loses less in any mean of Lion's steps, also in one without a method.
    plain = optax.chain(OPTIMIZERS['lion'], dsgd.transforms.mean_over(AXIS))
    lost = shares(run(plain, workers, examples())[0], dense)
    assert found['table'] / found['kernel'] == pytest.approx(
      lost['table'] / lost['kernel'], rel=0.1
    )
    return
  assert_as_far(moved, dense)


@pytest.mark.sampled
@pytest.mark.parametrize('optimizer', ['adamw', 'rmsprop', 'adagrad'])
@pytest.mark.parametrize('delay', [0, 1])
def test_rare_rows_get_their_own_gain_where_workers_agree_on_the_rest(
  optimizer, delay
):
  optimizer, gradients = OPTIMIZERS[optimizer], examples(padding=10, signal=1)
  moved, _ = run(
    METHODS['error_feedback'](optimizer, delay=delay), 8, gradients
  )
  dense, _ = run(optimizer, 1, gradients)
  # Without a momentum, the row of the padding takes that gain too, as the manual says.
  if optimizer is not OPTIMIZERS['adamw']:
    dense['table'][0] = 0
  assert_as_far(moved, dense)


@pytest.mark.sampled
@pytest.mark.parametrize('shape', [(1536, 8), (64, 512), (12288,)], ids=str)
@pytest.mark.parametrize('name', ['error_feedback', 'local_steps'])
def test_a_few_large_entries_among_small_ones_decide_the_gain(name, shape):
  """As in a tied table, workers agree on small pushes, and each has its own few large ones."""

  def gradient(x, worker, step):
    key = jax.random.fold_in(jax.random.key(worker), step)
    rows = jax.random.randint(key, [max(len(x) // 200, 1)], 0, len(x))
    return jnp.full_like(x, 1e-3).at[rows].add(-1.0) * directions

  directions = np.random.default_rng(0).choice(np.float32([-1, 1]), shape)
  tx = METHODS[name](optax.adam(RATE / 10))
  _, state = trained(tx, gradient, jnp.zeros(shape), 8, 96)
  field = 'opposite_signs' if name == 'local_steps' else 'disagreement'
  np.testing.assert_allclose(optax.tree.get(state, field), 0.5, atol=0.05)


@pytest.mark.sampled
@pytest.mark.parametrize('name', ['error_feedback', 'gossip'])
def test_many_workers_tell_inactive_units_from_rare_rows(name):
  adam, gradients = OPTIMIZERS['adamw'], examples(signal=2)
  is_active = np.random.default_rng(2).random((BATCH, STEPS, 1, 32)) < 0.8
  gradients = gradients | {'kernel': is_active * gradients['kernel']}
  moved, _ = run(METHODS[name](adam), 32, gradients)
  assert_as_far(moved, run(adam, 1, gradients)[0])


@pytest.mark.sampled
@pytest.mark.parametrize('optimizer', ['adamw', 'adagrad'])
def test_steps_keep_their_length_from_dense_training_and_back(optimizer):
  optimizer = OPTIMIZERS[optimizer]
  tx = METHODS['error_feedback'](optimizer)
  later = {k: x[:, :48] for k, x in examples().items()}
  state = jax.tree.map(lambda x: x[0], run(optimizer, 1, examples())[1])
  dense, _ = run(optimizer, 1, later, state)
  inherited = dsgd.checkpoint.from_dense(tx, START, state)
  assert_as_far(run(tx, 32, later, inherited)[0], dense)

  _, rows = run(tx, 32, examples())
  _, back = dsgd.checkpoint.to_dense(tx, START, rows, like=state)
  assert_as_far(run(optimizer, 1, later, back)[0], dense)


def test_the_gain_that_is_shown_is_the_one_in_use():
  adam, noise = optax.adam(RATE), examples(signal=0)
  moved, rows = run(METHODS['error_feedback'](adam), 8, noise)
  plain, _ = run(optax.chain(adam, dsgd.transforms.mean_over(AXIS)), 8, noise)
  in_use = shares(moved, plain)['kernel']
  assert dsgd.diagnostics(rows)['gain'] == pytest.approx(in_use, rel=0.15)

  muon = optax.contrib.muon(RATE)
  lines = dsgd.transforms.describe_optimizer(
    muon, START, workers=8
  ).splitlines()
  assert lines[1].endswith('1 to 2.83, from the gradients')
  assert lines[2].endswith('1 to 2, from the gradients')


@pytest.mark.sampled
@pytest.mark.parametrize('name', ['error_feedback', 'local_steps'])
def test_two_rows_of_a_large_table_do_not_wait_in_the_residual(name):
  def gradient(table, worker, step):
    return jnp.zeros_like(table).at[-2:].set(-1.0)

  tx = METHODS[name](optax.adam(RATE))
  small, large = (
    trained(tx, gradient, jnp.zeros((rows, 4)), 4, 160)[0][0, -2:].mean()
    for rows in (2, 8192)
  )
  assert 0.6 < large / small < 1.3


@pytest.mark.sampled
@pytest.mark.parametrize('axes', ['node', ('node', AXIS)], ids=['node', 'all'])
@pytest.mark.parametrize('optimizer', ['adamw', 'rmsprop'])
def test_a_gradient_may_vary_along_fewer_axes_than_the_gain(optimizer, axes):
  mesh = dsgd.runtime.make_mesh(workers=2, node=2)
  workers = dsgd.runtime.on_mesh(mesh, (AXIS, 'node'))
  tx = METHODS['error_feedback'](OPTIMIZERS[optimizer])

  @workers.spmd
  def update(params, state):
    grads = params | {'bias': jax.lax.pmean(params['bias'], axes)}
    return tx.update(grads, state, params)[0]

  params = workers.replicate(START)
  assert (
    np.asarray(update(params, workers.init(tx, params))['bias']) < 0
  ).all()


@pytest.mark.sampled
@pytest.mark.parametrize(('workers', 'delay'), [(8, 0), (32, 0), (8, 1)])
def test_the_gain_brings_the_vote_nearer_to_dense_adam(workers, delay):
  adam = OPTIMIZERS['adamw']
  dense, _ = run(adam, 1, examples())
  found, without = (
    shares(
      run(
        METHODS['sign_momentum'](adam, delay=delay, gain=x), workers, examples()
      )[0],
      dense,
    )
    for x in ('auto', 1)
  )
  assert all(1.3 * without[k] < x < 1.1 for k, x in found.items()), (
    found,
    without,
  )


@pytest.mark.sampled
@pytest.mark.parametrize('optimizer', ['adamw', 'adamax'])
@pytest.mark.parametrize('name', ['sign_momentum', 'local_steps'])
def test_a_workers_second_moment_is_converted_both_ways(name, optimizer):
  optimizer, noise = getattr(optax, optimizer)(RATE), examples(signal=0)
  tx = METHODS[name](optimizer)
  dense = jax.tree.map(lambda x: x[0], run(optimizer, 1, noise)[1])
  _, rows = run(tx, 32, noise)

  def size(state):
    return float(optax.tree.get(state, 'nu')['kernel'].mean())

  inherited = dsgd.checkpoint.from_dense(tx, START, dense)
  _, later = run(tx, 32, {k: x[:, :9] for k, x in noise.items()}, inherited)
  assert size(later) == pytest.approx(size(rows), rel=0.1)
  _, back = dsgd.checkpoint.to_dense(tx, START, rows, like=dense)
  assert size(back) == pytest.approx(size(dense), rel=0.2)


@pytest.mark.slow
@pytest.mark.parametrize(
  ('name', 'options'), [('gossip', {}), ('error_feedback', {'delay': 1})]
)
def test_long_steps_of_differing_models_get_the_root_of_the_gain(name, options):
  optimizer = optax.adamw(0.3, weight_decay=1.0)
  method = functools.partial(METHODS[name], optimizer, **options)
  full, root, found = (
    float(
      optax.tree.norm(jax.tree.map(lambda x: x + 1, run(x, 8, examples())[0]))
    )
    for x in (method(gain=8**0.5), method(gain=8**0.25), method())
  )
  assert found == pytest.approx(root, rel=0.1) and found < 0.7 * full

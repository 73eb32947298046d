"""`quantized_all_reduce` with awkward gradients and optimizers, beside the dense optimizer."""

import functools
import warnings

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jax_dsgd as dsgd
from jax_dsgd._internal.optimizers import introspection, of_keras
from tests.laws import optimizers, programs
from tests.laws.methods_test import (
  AXIS,
  METHODS,
  dense,
  noisy,
  rows_of,
  trained,
)

quantized = functools.partial(dsgd.quantized_all_reduce, axis_name=AXIS)
WORKERS = 4
RNG = np.random.default_rng(0)


def normal(*shape):
  return RNG.standard_normal(shape, 'f4')


def history(tx, gradient, params, noise):
  """Worker 0's models after each step. `gradient(params, noise)` gets [steps, workers] of noise."""

  def train(noise):
    def step(carry, noise):
      x, state = carry
      updates, state = tx.update(gradient(x, noise), state, x)
      x = optax.apply_updates(x, updates)
      return (x, state), x

    return jax.lax.scan(step, (params, tx.init(params)), noise)[1]

  models = jax.jit(jax.vmap(train, 1, axis_name=AXIS))(noise)
  for x in jax.tree.leaves(models):
    np.testing.assert_array_equal(x[1:], x[:-1])
  return jax.tree.map(lambda x: np.asarray(x[0]), models)


# Small entries

SIZES = np.outer([1, 1, 1, 1, 0.1, 0.1], [1, 0.1, 1, 0.1]).astype('f4')
ALL = optimizers.OF_OPTAX | optimizers.CHAINS
ALL |= {k: wrap(optimizers.ADAMW) for k, wrap in optimizers.INERT.items()}
# These have no second moment of each entry of a matrix.
UNDIVIDED = {
  *'dog dowg fromage lars lars_plain lbfgs_fixed_rate lion mixed momo muon'.split(),
  *'noisy_sgd novograd optimistic_gradient_descent polyak_sgd rprop'.split(),
  *'schedule_free_sgd sgd sgd_l2 sgd_momentum sign_sgd signum tanh'.split(),
}
# The divisors of these are not proportional to a constant gradient.
SUBLINEAR = {'accumulated', 'adam_l2', 'adadelta', 'cocob', 'madgrad', 'sm3'}


def divisors(tx, grads, **extra):
  """The divisors after two steps with the same gradient."""
  tx = optax.with_extra_args_support(tx)

  @jax.jit
  def find(grads):
    x = optax.tree.ones_like(grads)
    state = tx.init(x)
    for _ in range(2):
      _, state = tx.update(grads, state, x, **extra)
    return introspection.TracedOptimizer(
      tx, grads, state, x, extra
    ).entry_divisors()

  return find(grads)


@pytest.mark.sampled
@pytest.mark.parametrize('name', ALL)
def test_the_divisor_of_every_optimizer_is_found(name):
  extra = {} if name == 'sam' else {'value': jnp.float32(2)}
  grads = {'kernel': 1e4 * SIZES, 'bias': 1e4 * SIZES[0]}
  found = divisors(ALL[name], grads, **extra)['kernel']
  if name in UNDIVIDED:
    assert found is None
  elif name in SUBLINEAR:
    assert np.isfinite(found).all() and found[0, 0] >= found[-1, -1] > 0
  else:
    np.testing.assert_allclose(found / found.max(), SIZES, rtol=0.01)


@pytest.mark.sampled
@pytest.mark.parametrize(
  'name', 'Adam RMSprop Adagrad Adafactor Adamax Nadam Lamb'.split()
)
def test_the_divisor_of_a_keras_optimizer_is_found(name):
  keras = pytest.importorskip('keras')
  # Adagrad's initial value would be a floor of its divisor.
  options = {'initial_accumulator_value': 0.0} if name == 'Adagrad' else {}
  optimizer = getattr(keras.optimizers, name)(**options)
  tx = of_keras.Optimizer(optimizer, [keras.Variable(SIZES)]).tx
  (found,) = divisors(tx, [100 * SIZES])
  np.testing.assert_allclose(found / found.max(), SIZES, rtol=0.01)


def test_no_divisor_is_found_through_a_chain_over_all_leaves():
  """A norm over a thousand leaves would exceed Python's depth of recursion."""
  tx = optax.chain(optax.clip_by_global_norm(1.0), optax.contrib.prodigy())
  x = [jnp.ones(2)] * 300

  def find(x):
    return introspection.TracedOptimizer(
      tx, x, tx.init(x), x, {}
    ).entry_divisors()

  assert len(jax.tree.leaves(jax.eval_shape(find, x))) == 300


RATE = optax.cosine_decay_schedule(0.05, 80)
NORMALIZING = {
  'adamw': optax.chain(optax.clip_by_global_norm(10.0), optax.adamw(RATE)),
  'rmsprop': optax.rmsprop(RATE, eps=1e-20, centered=True),
  'adagrad': optax.adagrad(0.3, initial_accumulator_value=0.0, eps=1e-20),
  'adafactor': optax.adafactor(RATE, 8, multiply_by_parameter_scale=False),
  'guarded': optax.apply_if_finite(optax.flatten(optax.adam(RATE)), 3),
}
IS_SMALL = {
  'columns': np.arange(16) >= np.full((32, 1), 8),
  'rows': np.arange(32)[:, None] % np.full(16, 2) > 0,
  'random': RNG.random((32, 16)) < 0.5,
}


@pytest.mark.sampled
@pytest.mark.parametrize(
  ('name', 'layout'),
  # Adafactor itself does not normalize entries in random places.
  [
    (x, y)
    for x in NORMALIZING
    for y in IS_SMALL
    if (x, y) != ('adafactor', 'random')
  ],
)
def test_small_entries_learn_as_under_the_dense_optimizer(name, layout):
  is_small = IS_SMALL[layout]

  def steps_to_target(tx):
    def gradient(x, noise):
      return np.where(is_small, 1e-3, 1) * (x - 1 + 0.3 * noise)

    models = history(tx, gradient, jnp.zeros((32, 16)), NOISE)
    return np.sum(np.abs(models - 1)[:, is_small].mean(1) > 0.15)

  optimizer = NORMALIZING[name]
  found, expected = (steps_to_target(x(optimizer)) for x in (quantized, dense))
  assert found <= expected + 16  # The first steps have no second moment yet.


NOISE = normal(80, WORKERS, 32, 16)


@pytest.mark.sampled
@pytest.mark.parametrize('layout', IS_SMALL)
@pytest.mark.parametrize('name', ['lion', 'rates'])
def test_small_entries_learn_without_a_second_moment(name, layout):
  sizes = np.where(IS_SMALL[layout], 1e-3, 1).astype('f4')
  rates = optax.stateless(lambda u, _: u / sizes)
  optimizer = optax.chain(optax.sgd(RATE, 0.5), rates)
  optimizer = optax.lion(RATE) if name == 'lion' else optimizer

  def gradient(x, noise):
    return sizes * (x - 1 + 0.3 * noise)

  found, expected = (
    history(x(optimizer), gradient, jnp.zeros((32, 16)), NOISE)
    for x in (quantized, dense)
  )
  assert np.abs(found - expected)[:, IS_SMALL[layout]].mean() < 0.02


IS_PRUNED = IS_SMALL['columns']
SHRINKING = {
  'product': lambda g: g * ~IS_PRUNED,
  'quotient': lambda g: g / np.where(IS_PRUNED, 1e5, 1).astype('f4'),
  'where': lambda g: jnp.where(IS_PRUNED, 0, g),
  'guard': lambda g: jnp.where(jnp.isfinite(g) & ~IS_PRUNED, g, 0),
  'set': lambda g: g.at[:, 8:].set(0),
  'bounds': lambda g: jnp.clip(g, -9.0 * ~IS_PRUNED, 9.0 * ~IS_PRUNED),
  'pieces': lambda g: jnp.hstack([g[:, :8], 1e-5 * g[:, 8:]]),
  'matrix': lambda g: g @ np.diag(~IS_PRUNED[0]).astype('f4'),
}


@pytest.mark.sampled
@pytest.mark.parametrize(
  ('name', 'stage'),
  [
    *(('quantized_all_reduce', x) for x in SHRINKING),
    *((x, 'where') for x in ('error_feedback', 'gossip', 'local_steps')),
  ],
)
def test_a_stage_that_shrinks_some_entries_does_not_stop_the_others(
  name, stage
):
  shrink = optax.stateless(lambda g, _: SHRINKING[stage](g))
  optimizer = optax.chain(shrink, optax.adam(0.01))
  found, expected = (
    trained(x(optimizer), noisy, jnp.full((32, 16), -3.0), 4, 200)[0][0, :, :8]
    for x in (METHODS[name], dense)
  )
  assert found.mean() + 3 > 0.9 * (expected.mean() + 3)
  if name == 'quantized_all_reduce':
    assert np.abs(found - expected).max() < 0.02


def test_rows_without_a_gradient_stay_and_a_late_one_starts_at_once():
  def gradient(x, noise):
    return noise

  noise = NOISE[:30] + 1
  noise[:, :, 1::2] = 0
  noise[20:, :, 5] = 1e-3
  adam = optax.adam(0.01)
  found, expected = (
    history(x, gradient, jnp.zeros((32, 16)), noise)
    for x in (quantized(adam), dense(adam))
  )
  assert not found[:, 7::2].any()
  np.testing.assert_allclose(found[20:, 5], expected[20:, 5], rtol=0.1)
  assert np.abs(found[-1] - expected[-1]).mean() < 0.005


def test_rounding_differences_between_workers_do_not_grow():
  """Sites with other devices round their second moments, and so their units, differently."""
  tx = quantized(optax.adam(3e-3, b2=0.9))

  def train(noise):
    def step(i, carry):
      x, state = carry
      updates, state = tx.update(x - 1 + noise[i % 79, 0], state, x)
      nu = optax.tree.get(state, 'nu') * (1 + 1e-7 * noise[i % 73, 1])
      return x + updates, optax.tree.set(state, nu=nu)

    x = jnp.zeros(256)
    return jax.lax.fori_loop(0, 4000, step, (x, tx.init(x)))[0]

  noise = NOISE.reshape(80, WORKERS, 2, 256)
  models = jax.jit(jax.vmap(train, 1, axis_name=AXIS))(noise)
  assert np.ptp(models, axis=0).max() < 1e-3


@pytest.mark.sampled
@pytest.mark.parametrize('dtype', ['float32', 'float64', 'bfloat16'])
def test_the_state_keeps_its_types_beside_64_bit_numbers(dtype):
  tx = quantized(NORMALIZING['adamw'])
  with jax.enable_x64():
    x = jnp.ones((WORKERS, 8), dtype)
    state = jax.vmap(tx.init)(x)
    found = jax.eval_shape(jax.vmap(tx.update, axis_name=AXIS), x, state, x)
  chex.assert_trees_all_equal_dtypes(found, (x, state))


@pytest.mark.slow
@pytest.mark.parametrize('explicit', [False, True])
@pytest.mark.parametrize('name', ['adamw', 'adafactor'])
def test_small_entries_learn_on_shards_and_workers_stay_equal(name, explicit):
  mesh = programs.on_mesh(2, model=2).mesh
  mesh = jax.make_mesh((2, 2), mesh.axis_names) if explicit else mesh
  workers = dsgd.runtime.on_mesh(mesh, 'data')
  tx = workers.wrap_optimizer(quantized(NORMALIZING[name], axis_name='data'))
  weights = np.where(np.arange(128) % 2, 1e-3, 1).astype('f4')[None]

  @jax.jit
  @workers.wrap_step
  def step(x, state, batch):
    grads = jax.grad(lambda x: jnp.mean(weights * (batch @ (x - 1)) ** 2))(x)
    updates, state = tx.update(grads, state, x)
    return x + updates, state

  with jax.set_mesh(mesh):
    x = jax.device_put(np.zeros((16, 128), 'f4'), jax.P(None, 'model'))
    state = tx.init(x)
    for batch in NOISE:
      batch = jax.device_put(batch.reshape(-1, 16), jax.P('data'))
      x, state = jax.block_until_ready(step(x, state, batch))
  assert np.abs(np.asarray(x) - 1).max() < 0.1
  for rows in jax.tree.leaves(jax.device_get(state.method.inner)):
    np.testing.assert_array_equal(rows[0], rows[1])


# Entries that are not finite


@pytest.mark.sampled
@pytest.mark.parametrize('bits', [4, 8, 16, 32])
@pytest.mark.parametrize('size', [6, 500], ids=['pooled', 'alone'])
@pytest.mark.parametrize('optimizer', ['adamw', 'sgd'])
def test_an_entry_that_is_not_finite_arrives_and_affects_no_other(
  optimizer, size, bits
):
  """The referee is the run in which these entries have no gradient."""
  tx = quantized(getattr(optax, optimizer)(0.1), bits=bits)
  noise = {
    k: NOISE[:6].reshape(6, WORKERS, -1)[..., :size].copy() for k in 'ab'
  }
  noise['a'][..., 1:4] = 0
  start = jax.tree.map(lambda x: jnp.zeros(x.shape[2:]), noise)
  expected = history(tx, lambda _, x: x, start, noise)
  noise['a'][2, [0, 1, 3], [1, 2, 3]] = np.nan, np.inf, -np.inf
  found = history(tx, lambda _, x: x, start, noise)
  assert not np.isfinite(found['a'][2, 1:4]).any()
  found['a'] = np.concatenate([found['a'][:, :1], found['a'][:, 4:]], 1)
  expected['a'] = np.delete(expected['a'], [1, 2, 3], 1)
  np.testing.assert_array_equal(found['a'][:3], expected['a'][:3])
  chex.assert_trees_all_equal(found, expected)


@pytest.mark.sampled
@pytest.mark.parametrize('bits', [4, 8, 16, 32])
def test_training_goes_on_under_zero_nans(bits):
  def gradient(params, noise):
    grads = jax.tree.map(lambda x: x - 1 + 0.1 * noise[0, : x.size], params)
    return grads | {'a': grads['a'].at[0].set(jnp.nan)}

  adam = optax.chain(optax.zero_nans(), NORMALIZING['adamw'])
  start = {'a': jnp.zeros(16), 'b': jnp.zeros(8)}
  found = history(quantized(adam, bits=bits), gradient, start, NOISE)
  assert not found['a'][:, 0].any()
  np.testing.assert_allclose(
    [*found['a'][-1, 1:], *found['b'][-1]], 1, atol=0.1
  )


# Spikes

SGD = optax.sgd(0.01)
REJECTING = {
  'skip': optax.MultiSteps(
    SGD,
    1,
    should_skip_update_fn=lambda *x: optax.skip_large_updates(*x, 40.0**2),
  ).gradient_transformation(),
  'clip_norm': optax.chain(optax.clip_by_global_norm(40.0), SGD),
  'clip_entries': optax.chain(optax.clip(3.0), SGD),
  'overflow': optax.apply_if_finite(SGD, 3),
}


@pytest.mark.sampled
@pytest.mark.parametrize('bits', [4, 8, 16])
@pytest.mark.parametrize('guard', REJECTING)
def test_what_the_optimizer_has_rejected_does_not_return(guard, bits):
  """A gradient has a norm of 23 on a worker, and their mean one of 11."""

  def steps(noise):
    start = jnp.zeros((32, 16))
    return np.diff(history(tx, lambda _, x: x, start, noise), axis=0, prepend=0)

  tx = quantized(REJECTING[guard], bits=bits)
  expected = steps(NOISE[1:4])
  for spike in 10, 30, 100, 300, 1e3, 1e6, 1e30:
    noise = NOISE[:4].copy()
    noise[0, 1] *= spike
    noise[0, 1, 0, 0] = np.inf if guard == 'overflow' else 0
    # An owner may keep the healthy workers' part of the rejected step, but not the spike.
    returned = np.linalg.norm(steps(noise)[1] - expected[0])
    assert returned < np.linalg.norm(expected[0])
    noise[1:] = 0
    assert not steps(noise)[1:].any()


@pytest.mark.sampled
@pytest.mark.parametrize(
  'name', ['adamw', 'sgd', 'adagrad', 'rmsprop', 'lion', 'muon']
)
def test_an_optimizer_without_a_guard_gets_all_of_a_spike(name):
  def add(updates, total, _):
    return updates, total + updates

  counter = optax.GradientTransformation(jnp.zeros_like, add)
  tx, x = quantized(optax.chain(counter, optimizers.OF_OPTAX[name])), NOISE[0]
  update = jax.jit(jax.vmap(tx.update, axis_name=AXIS))
  state = jax.vmap(tx.init)(x)
  for step in range(48):
    _, state = update(x * (step == 40), state, x)
  np.testing.assert_allclose(state.inner[0][0], x.mean(0), atol=1e-3)


def test_a_huge_gradient_does_not_overflow_in_the_units_of_small_ones():
  noise = 1e-4 * NOISE[:30]
  noise[25, 1] = 1e36
  tx = quantized(optax.chain(optax.clip(1.0), optax.adam(0.01)))
  assert np.isfinite(
    history(tx, lambda _, x: x, jnp.zeros((32, 16)), noise)
  ).all()


def test_gradients_that_arrive_summed_are_refused_although_the_units_vary():
  tx, x = quantized(optax.adam(0.1)), jnp.ones(8)
  mesh = jax.sharding.Mesh(np.array(jax.devices()[:WORKERS]), (AXIS,))

  @functools.partial(
    jax.shard_map, mesh=mesh, in_specs=jax.P(), out_specs=jax.P(AXIS)
  )
  def step(x):
    return tx.update(x, tx.init(dsgd.collectives.vary(x, AXIS)))[0]

  with pytest.raises(ValueError, match='already summed'):
    jax.eval_shape(step, x)


@pytest.mark.parametrize('guard', ['clip_norm', 'clip_entries'])
def test_a_rejected_spike_does_not_return_after_steps_without_a_gradient(guard):
  noise = NOISE[:4].copy()
  noise[0, 1] *= 1e6
  noise[1:3] = 0
  tx, start = quantized(REJECTING[guard]), jnp.zeros((32, 16))
  found = np.diff(history(tx, lambda _, x: x, start, noise), axis=0)[-1]
  expected = history(tx, lambda _, x: x, start, noise[3:])[0]
  assert np.linalg.norm(found - expected) < np.linalg.norm(expected)


def test_a_clipping_keeps_the_residual_of_a_leaf_that_often_has_no_gradient():
  """The small entries arrive only through the residual."""
  gradient = np.where(np.arange(512).reshape(32, 16) % 2, 1, 0.02).astype('f4')
  has_gradient = (np.arange(200)[:, None] + np.arange(WORKERS) // 2) % 3 == 0
  tx = quantized(optax.chain(optax.clip_by_global_norm(1e6), SGD))
  found = history(tx, lambda _, x: x * gradient, 0 * gradient, has_gradient)
  expected = -0.01 * has_gradient.mean(1).sum() * gradient
  np.testing.assert_allclose(found[-1], expected, rtol=0.15)


def test_a_clipping_keeps_the_residual_of_ordinary_steps():
  clipped = optax.chain(optax.clip_by_global_norm(1e6), SGD)
  found, expected = (
    history(quantized(x), lambda _, x: x + 1, jnp.zeros((32, 16)), NOISE[:20])
    for x in (clipped, SGD)
  )
  np.testing.assert_allclose(found, expected, atol=1e-6)


# Optimizers that call a function of the loss

INPUTS, TARGET = normal(WORKERS, 16, 8), normal(8)


def loss(params, inputs):
  return jnp.mean((inputs @ (params - TARGET)) ** 2)


def sam(**options):
  ascent = optax.chain(optax.contrib.normalize(), optax.sgd(0.05))
  return optax.contrib.sam(optax.sgd(0.1), ascent, opaque_mode=True, **options)


def with_grad_fn(f, params):
  return {'grad_fn': lambda x, _: jax.grad(f)(x)}


def with_value_fn(f, params):
  return {'value': f(params), 'grad': jax.grad(f)(params), 'value_fn': f}


def with_curvature(updates, state, params, *, obj_fn):
  grads, product = jax.jvp(jax.grad(obj_fn), (params,), (updates,))
  return -0.1 * (grads + 0.1 * product), state


BACKTRACKING = optax.scale_by_backtracking_linesearch(8)
CALLING = {
  'sam': (sam(), with_grad_fn),
  'derivatives': (
    optax.GradientTransformationExtraArgs(
      optax.identity().init, with_curvature
    ),
    lambda f, _: {'obj_fn': f},
  ),
  'lbfgs': (optax.lbfgs(), with_value_fn),
  'backtracking': (optax.chain(optax.sgd(2.0), BACKTRACKING), with_value_fn),
  'sophia': (
    optax.contrib.sophia(0.1, update_interval=1),
    lambda f, _: {'obj_fn': f},
  ),
}


def step_with(tx, extra):
  def step(params, state, batch):
    f = functools.partial(loss, inputs=batch)
    updates, state = tx.update(
      jax.grad(f)(params), state, params, **extra(f, params)
    )
    return params + updates, state

  return step


def trained_with(tx, extra, runtime):
  mesh = jax.sharding.Mesh(np.array(jax.devices()[:WORKERS]), (AXIS,))
  step = jax.vmap(step_with(tx, extra), axis_name=AXIS)
  if runtime != 'vmap':

    def of_rows(*rows):
      row = jax.tree.map(lambda x: x[0], rows)
      return jax.tree.map(lambda x: x[None], step_with(tx, extra)(*row))

    specs = {'in_specs': jax.P(AXIS), 'out_specs': jax.P(AXIS)}
    step = jax.shard_map(
      of_rows, mesh=mesh, check_vma=runtime == 'checked', **specs
    )
  step, rows = (
    jax.jit(step),
    rows_of((jnp.zeros(8), tx.init(jnp.zeros(8))), WORKERS),
  )
  for _ in range(4):
    rows = jax.block_until_ready(step(*rows, INPUTS))
  return np.asarray(rows[0])


@pytest.mark.sampled
@pytest.mark.parametrize('runtime', ['vmap', 'unchecked', 'checked'])
@pytest.mark.parametrize('name', CALLING)
def test_an_optimizer_that_calls_the_loss_trains_as_on_the_whole_batch(
  name, runtime
):
  optimizer, extra = CALLING[name]
  if runtime == 'checked' and extra is with_value_fn:
    with pytest.raises(ValueError, match='line search.*check_vma=False'):
      trained_with(quantized(optimizer), extra, runtime)
    return
  with pytest.warns(
    UserWarning, match='calls .*_fn, whose results are averaged'
  ):
    found = trained_with(quantized(optimizer, bits=32), extra, runtime)
  step, x = jax.jit(step_with(optimizer, extra)), jnp.zeros(8)
  state = optimizer.init(x)
  for _ in range(4):
    x, state = step(x, state, INPUTS.reshape(-1, 8))
  assert not np.ptp(found, axis=0).any()
  np.testing.assert_allclose(found[0], x, atol=1e-4)


def test_nothing_warns_of_a_function_that_is_unused_or_already_averaged():
  for optimizer in SGD, sam(batch_axis_name=AXIS):
    found = trained_with(quantized(optimizer), with_grad_fn, 'vmap')
    assert found.any() and not np.ptp(found, axis=0).any()


def test_functions_that_are_not_the_loss_stay_as_they_are():
  class Rule:
    rate = 0.1

    def __call__(self): ...

  def update(updates, state, params, *, rule, rate_fn, mask_fn, note):
    assert note() == 'text'
    step = rule.rate * rate_fn(3) * mask_fn(params) * updates
    return -step, state

  def extra(*_):
    functions = {'rate_fn': lambda i: 1 / i, 'mask_fn': lambda x: x < 9}
    return functions | {'rule': Rule(), 'note': lambda: 'text'}

  tx = optax.GradientTransformationExtraArgs(optax.identity().init, update)
  assert trained_with(quantized(tx), extra, 'vmap').any()


@pytest.mark.parametrize('name', CALLING)
def test_under_one_jit_such_an_optimizer_gets_the_form_that_works(name):
  optimizer, extra = CALLING[name]
  workers, x = dsgd.runtime.emulate(WORKERS), jnp.zeros(8)
  with pytest.raises(
    ValueError, match='must not call a function.*_fn.*own pmap'
  ):
    tx = workers.wrap_optimizer(quantized(optimizer))
    step = jax.jit(workers.wrap_step(step_with(tx, extra)))
    step(x, tx.init(x), INPUTS.reshape(-1, 8))


def test_diagnostics_warns_only_of_models_that_should_be_equal():
  x = jnp.ones((WORKERS, 8))
  apart = x.at[1].add(1e-3)
  state = jax.vmap(quantized(SGD).init)(x)
  gossip = dsgd.algorithms.d_psgd(
    1.0, dsgd.topologies.ring(WORKERS), axis_name=AXIS
  )
  mixed = rows_of(optax.chain(quantized(SGD), gossip).init(x[0]), WORKERS)
  with warnings.catch_warnings(action='error'):
    dsgd.diagnostics(state, x)
    dsgd.diagnostics(mixed, apart)
  with pytest.warns(UserWarning, match="the workers' models differ"):
    dsgd.diagnostics(state, apart)

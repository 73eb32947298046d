"""`optax.MultiSteps` around a wrapped optimizer, and an optimizer that the step builds."""

import copy

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jax_dsgd as dsgd
from jax_dsgd import ledger, transforms
from tests.runtime.wrapped_step_test import (
  AXIS,
  EMULATED,
  MEAN,
  PARAMS,
  SGD,
  W,
  assert_close,
  mean_error,
  on_mesh,
  step_of,
)

BATCHES = np.float32(np.random.default_rng(2).normal(size=(8, 8, 8)))
METHODS = {
  'quantized_all_reduce': lambda tx: dsgd.quantized_all_reduce(
    tx, axis_name=AXIS
  ),
  'error_feedback': lambda tx: dsgd.error_feedback(tx, axis_name=AXIS),
  'local_steps': lambda tx: dsgd.local_steps(tx, period=3, axis_name=AXIS),
}
slow = pytest.mark.slow


def run(step, params, state, batches=BATCHES):
  """Returns the parameters and the state after each call."""
  found = []
  for batch in batches:
    params, state, *_ = step(params, state, batch)
    found.append((params, state))
  return found


def train(tx, wrap=EMULATED.wrap_step, batches=BATCHES):
  return run(wrap(step_of(tx)), PARAMS, tx.init(PARAMS), batches)


def assert_is_dense(tx, dense, batches=BATCHES):
  found, expected = train(tx, batches=batches), train(dense, jax.jit, batches)
  assert_close([x for x, _ in found], [x for x, _ in expected])
  return found, expected


@pytest.mark.parametrize(
  'options',
  [
    {'every_k_schedule': 3},
    pytest.param({'every_k_schedule': 1}, marks=slow),
    pytest.param({'every_k_schedule': lambda count: count + 1}, marks=slow),
    pytest.param({'every_k_schedule': 2, 'use_grad_mean': False}, marks=slow),
  ],
  ids=['three', 'one', 'schedule', 'sum'],
)
def test_around_a_dense_mean_it_equals_plain_optax(options):
  tx = optax.MultiSteps(EMULATED.wrap_optimizer(MEAN), **options)
  found, expected = assert_is_dense(tx, optax.MultiSteps(SGD, **options))
  assert_close([x[:2] for _, x in found], [x[:2] for _, x in expected])


@slow
def test_it_may_be_a_link_of_a_chain():
  def chained(tx):
    return optax.chain(optax.scale(0.5), optax.MultiSteps(tx, 2))

  assert_is_dense(chained(EMULATED.wrap_optimizer(MEAN)), chained(SGD))


@slow
@pytest.mark.parametrize('name', METHODS)
def test_two_calls_are_one_step_of_a_method_also_after_a_restore(name):
  method = METHODS[name](optax.adam(0.01))
  inner = EMULATED.wrap_optimizer(method)
  found = train(optax.MultiSteps(inner, 2))

  # Each worker gets its examples of two calls at once. The optimizer still works alone.
  joined = BATCHES.reshape(4, 2, W, 2, 8).swapaxes(1, 2).reshape(4, 16, 8)
  expected = train(inner, batches=joined)
  for (params, state), other in zip(found[1::2], expected, strict=True):
    assert_close(params, other[0])
    assert_close(inner.mean_model(params, state), inner.mean_model(*other))
    assert_close(ledger.bytes_sent(state), ledger.bytes_sent(other[1]))
  sent = [ledger.bytes_sent(state) for _, state in found]
  assert not np.any(sent[0]) and np.all(sent[-1])
  chex.assert_trees_all_equal(sent[2::2], sent[1:-1:2])

  # Resume between two calls of one step, with new objects.
  tx = optax.MultiSteps(EMULATED.wrap_optimizer(method), 2)
  tree = jax.tree.structure(jax.eval_shape(lambda x: (x, tx.init(x)), PARAMS))
  restored = tree.unflatten(jax.device_get(jax.tree.leaves(found[2])))
  resumed = run(EMULATED.wrap_step(step_of(tx)), *restored, BATCHES[3:])
  chex.assert_trees_all_equal(resumed[-1], found[-1])


@slow
@pytest.mark.parametrize(
  ('name', 'inside'), [*((x, 1) for x in METHODS), ('error_feedback', 2)]
)
def test_the_compiled_step_communicates_only_when_it_steps(name, inside):
  workers = on_mesh(model=inside) if inside > 1 else on_mesh()
  inner = workers.wrap_optimizer(METHODS[name](optax.adam(0.01)))
  tx = optax.MultiSteps(inner, 2)
  params = {'kernel': np.zeros((256, 256), np.float32)}
  step = workers.wrap_step(step_of(tx))
  batch = jax.device_put(np.ones((8, 256), np.float32), workers.sharding)
  report = dsgd.audit(step, params, tx.init(params), batch, axis_name=AXIS)
  assert report.between.step == report.ledger.step == 0
  assert 0 < report.between.round <= 1.2 * report.ledger.round
  assert not report.findings


@slow
def test_mean_model_works_after_a_trainer_has_copied_the_optimizer():
  inner = on_mesh(model=2).wrap_optimizer(METHODS['local_steps'](SGD))
  state = optax.MultiSteps(copy.deepcopy(inner), 2).init(PARAMS)
  assert_close(inner.mean_model(PARAMS, state), PARAMS)


@slow
@pytest.mark.flax
def test_it_works_in_an_nnx_optimizer():
  from flax import nnx

  def step(model, optimizer, batch):
    grads = nnx.grad(lambda x: ((x(batch) - batch) ** 2).mean())(model)
    optimizer.update(model, grads)

  def trained(tx, wrap):
    model = nnx.Linear(8, 8, rngs=nnx.Rngs(0))
    optimizer = nnx.Optimizer(model, optax.MultiSteps(tx, 2), wrt=nnx.Param)
    jitted = nnx.jit(wrap(step))
    for batch in BATCHES:
      jitted(model, optimizer, batch)
    return model.kernel[...], optimizer.opt_state.gradient_step[...]

  workers = on_mesh()
  found = trained(workers.wrap_optimizer(MEAN), workers.wrap_step)
  assert_close(found, trained(SGD, lambda x: x))


class Subclass(optax.MultiSteps):
  def update(self, updates, state, params=None):
    return super().update(optax.tree.scale(2, updates), state, params)


@pytest.mark.parametrize(
  'outer',
  [
    lambda tx: optax.MultiSteps(tx, 2).gradient_transformation(),
    lambda tx: optax.MultiSteps(optax.chain(optax.scale(2), tx), 2),
    lambda tx: Subclass(tx, 2),
  ],
  ids=['bound', 'chain', 'subclass'],
)
def test_the_update_of_optax_is_refused(outer):
  tx = outer(EMULATED.wrap_optimizer(MEAN))
  with pytest.raises(
    ValueError, match=r'multi_steps_test.py:\d+: .*accumulate'
  ):
    train(tx)


@slow
def test_the_remedies_for_the_update_of_optax_work():
  method = optax.chain(optax.scale(2), MEAN)
  dense = optax.MultiSteps(optax.chain(optax.scale(2), SGD), 2)
  assert_is_dense(optax.MultiSteps(EMULATED.wrap_optimizer(method), 2), dense)
  assert_is_dense(
    EMULATED.wrap_optimizer(transforms.accumulate(method, 2)), dense
  )


@slow
def test_a_skip_function_is_refused_with_a_remedy():
  options = {
    'every_k_schedule': 2,
    'should_skip_update_fn': optax.skip_not_finite,
  }
  with pytest.raises(
    ValueError, match=r'multi_steps_test.py:\d+: .*skip_nonfinite'
  ):
    optax.MultiSteps(EMULATED.wrap_optimizer(MEAN), **options).init(PARAMS)
  batches = BATCHES.copy()
  batches[1, 0, 0] = np.nan
  method = transforms.skip_nonfinite(
    transforms.accumulate(MEAN, 2), axis_name=AXIS
  )
  dense = optax.MultiSteps(SGD, **options)
  assert_is_dense(EMULATED.wrap_optimizer(method), dense, batches)


def step_with_rate(prepare):
  """Returns a step. `prepare` makes the optimizer and its state for a traced learning rate."""

  @EMULATED.wrap_step
  def step(params, state, batch, rate):
    tx, state = prepare(state, rate)
    grads = jax.grad(mean_error)(params, batch)
    updates, state = tx.update(grads, state, params)
    return optax.apply_updates(params, updates), state

  return lambda *args: step(*args, jnp.float32(0.01))


@slow
@pytest.mark.parametrize('name', [*METHODS, 'mean'])
def test_a_traced_learning_rate_is_refused_with_a_remedy(name):
  def wrapped(tx):
    if name == 'mean':
      return EMULATED.wrap_optimizer(
        optax.chain(transforms.mean_over(AXIS), tx)
      )
    return EMULATED.wrap_optimizer(METHODS[name](tx))

  fixed = wrapped(optax.adam(0.01))
  step = step_with_rate(lambda state, rate: (wrapped(optax.adam(rate)), state))
  with pytest.raises(
    ValueError, match=r'_test.py:\d+: .*inject_hyperparams'
  ) as error:
    step(PARAMS, fixed.init(PARAMS), BATCHES[0])
  assert '\n' not in str(error.value)

  tx = wrapped(optax.inject_hyperparams(optax.adam)(1.0))
  step = step_with_rate(
    lambda state, rate: (tx, optax.tree.set(state, learning_rate=rate))
  )
  found = run(step, PARAMS, tx.init(PARAMS), BATCHES[:3])
  assert_close(found[-1][0], train(fixed, batches=BATCHES[:3])[-1][0])

"""What the recipes of the five methods guard against, each on a small problem."""

import jax.numpy as jnp
import numpy as np
import optax
import pytest

from jax_dsgd import runtime
from jax_dsgd.transforms._methods import recipe
from tests.laws.methods_test import METHODS, dense, noisy, trained, trainer
from tests.laws.optimizers_test import exact

pytestmark = pytest.mark.slow
TARGET = np.random.default_rng(0).normal(size=(64, 64)).astype(np.float32)
START = jnp.zeros_like(TARGET)


def noise(params, worker, step):
  return noisy(jnp.ones_like(params), worker, step)


def towards_target(params, worker, step):
  return params - TARGET + 0.1 * noise(params, worker, step)


def distance(params):
  return float(np.sqrt(np.mean((np.asarray(params) - TARGET) ** 2)))


def test_a_model_does_not_drift_away_at_a_learning_rate_of_zero():
  sgd = optax.sgd(lambda step: jnp.where(step < 200, 0.05, 0.0))
  tx = METHODS['error_feedback'](sgd)
  stopped, later = (
    distance(trained(tx, towards_target, START, 8, x)[0]) for x in (200, 600)
  )
  assert later < 1.1 * stopped < 0.03


def test_signs_do_not_lengthen_a_step_on_which_all_workers_agree():
  tx = METHODS['error_feedback'](optax.adam(0.1))
  params, _ = trained(tx, lambda x, *_: x - 1 - TARGET**2, START, 8, 1)
  # The scale travels as bfloat16.
  np.testing.assert_allclose(params, 0.1, rtol=2**-8)


def test_the_gain_is_measured_after_a_few_steps():
  tx = METHODS['error_feedback'](optax.adam(0.1))
  _, state = trained(tx, noise, START, 8, 5)
  found = optax.tree.get(state, 'disagreement')
  np.testing.assert_allclose(found, 0.5, atol=0.1)


def test_rounds_of_one_step_are_dense_sgd():
  sgd = optax.sgd(0.05, momentum=0.9)
  found, expected = (
    trained(x, towards_target, START, 8, 100)[0]
    for x in (exact('local_steps', sgd, period=1), dense(sgd))
  )
  np.testing.assert_allclose(found, expected, atol=1e-4)


@pytest.mark.parametrize(
  ('name', 'options'), [('error_feedback', {}), ('local_steps', {'period': 2})]
)
def test_signs_converge_around_a_momentum_that_oscillates(name, options):
  curvature = np.arange(1, 65, dtype=np.float32)[None] ** -0.5

  def gradient(params, worker, step):
    return curvature * towards_target(params, worker, step)

  sgd = optax.sgd(0.1, momentum=0.9)
  found, expected = (
    distance(trained(x, gradient, START, 8, 400)[0])
    for x in (METHODS[name](sgd, **options), dense(sgd))
  )
  assert found < 2 * expected


@pytest.mark.parametrize(
  ('gain', 'kept'), [(1.0, 1.0), ('normalized', 0.99**3)]
)
def test_the_residual_of_top_k_fades_only_under_normalized_steps(gain, kept):
  sgd = optax.sgd(lambda step: jnp.where(step == 0, 1.0, 0.0))
  tx = METHODS['compression'](sgd, gain=gain)
  _, state = trained(tx, lambda x, *_: x - TARGET, START, 2, 2)
  waiting = np.abs(TARGET) < 1
  residual = optax.tree.get(state, 'residual')[0]
  np.testing.assert_allclose(
    residual[waiting], kept * TARGET[waiting], rtol=1e-5
  )


@pytest.mark.slow
@pytest.mark.parametrize(
  'optimizer', [optax.adam(0.01), optax.sgd(0.003, 0.9)], ids=['adam', 'sgd']
)
def test_many_workers_resume_from_the_residuals_of_the_largest_entries(
  optimizer,
):
  """Up to 0.6.0, `compression` gathered those for up to 50 workers."""
  workers = runtime.emulate(16)
  with recipe.varied(always_gathered=50):
    old = METHODS['compression'](optimizer)
  new = METHODS['compression'](optimizer)
  before, after = (trainer(x, noisy, workers) for x in (old, new))
  start = workers.replicate((x := jnp.zeros(4096), old.init(x)))
  for step in 30, 400:
    rows = before(start, 0, step)
    errors = [
      jnp.mean((after(rows, step, step + n)[0] - 1) ** 2) for n in range(16)
    ]
    assert max(errors) < 1.3 * errors[0], np.array(errors)


def test_the_residual_of_local_steps_fades_in_a_leaf_that_rests():
  adam, workers = optax.adam(lambda step: 0.1 * (step > 9)), runtime.emulate(4)
  tx = exact('local_steps', adam, period=2)
  state = optax.tree.set(tx.init(START), residual=jnp.asarray(TARGET))
  _, state = trainer(tx, noise, workers)(
    workers.replicate((START, state)), 0, 2
  )
  # In so short a round, the exchange releases 0.3 of the faded residual.
  found = optax.tree.get(state, 'residual')[0]
  np.testing.assert_allclose(found, 0.7 * 0.7 * TARGET, rtol=1e-5)


def test_a_leaf_that_only_decays_does_so_in_every_local_step():
  decay = optax.chain(optax.set_to_zero(), optax.add_decayed_weights(-0.1))
  optimizer = optax.partition(
    {'a': optax.adam(0.1), 'b': decay}, {'a': 'a', 'b': 'b'}
  )
  tx = METHODS['local_steps'](optimizer, period=2)
  start = {'a': jnp.ones(4), 'b': jnp.ones(4)}
  params, _ = trained(tx, lambda x, *_: x, start, 2, 6)
  np.testing.assert_allclose(params['b'], 0.9**6, rtol=1e-5)

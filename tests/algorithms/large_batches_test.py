"""Batches that grow: equal to larger batches, with the noise of theory, and sent once."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from jax_dsgd import algorithms, ledger, planning, runtime, transforms


def run(tx, gradients, params):
  """The parameters after all steps, for one tree of gradients [steps, ...]."""

  def step(carry, gradient):
    params, state = carry
    updates, state = tx.update(gradient, state, params)
    return (optax.apply_updates(params, updates), state), params

  (params, state), _ = jax.lax.scan(step, (params, tx.init(params)), gradients)
  return params, state


def test_two_half_batches_are_one_batch():
  """The gradients of the same model on both halves, and one step on all examples."""
  rng = np.random.default_rng(0)
  x = jnp.asarray(rng.normal(size=(16, 5)), jnp.float32)
  y = jnp.asarray(rng.normal(size=16), jnp.float32)
  params = jnp.ones(5)

  def gradient(x, y):
    return jax.grad(lambda w: jnp.mean((x @ w - y) ** 2))(params)

  halves = jnp.stack([gradient(x[:8], y[:8]), gradient(x[8:], y[8:])])
  lars = optax.lars(0.5, trust_coefficient=0.01, eps=1e-6)
  whole, _ = run(lars, gradient(x, y)[None], params)
  accumulated, _ = run(transforms.accumulate(lars, 2), halves, params)
  np.testing.assert_allclose(accumulated, whole, atol=1e-6)
  assert np.abs(whole - params).max() > 1e-3


@pytest.mark.slow
def test_a_batch_that_doubles_halves_the_variance():
  """Of SGD on x^2 / 2 with noise: rate / (batch (2 - rate)), for 20,000 runs at once."""
  tx = transforms.accumulate(
    optax.sgd(0.1), lambda update: jnp.where(update < 200, 1, 2)
  )

  def step(carry, key):
    x, state = carry
    noise = jax.random.normal(key, x.shape) / 32**0.5
    updates, state = tx.update(x + noise, state, x)
    return (x + updates, state), jnp.var(x)

  x = jnp.zeros(20_000)
  keys = jax.random.split(jax.random.key(0), 600)
  _, variances = jax.jit(
    lambda keys: jax.lax.scan(step, (x, tx.init(x)), keys)
  )(keys)
  np.testing.assert_allclose(variances[150:200].mean(), 1.64e-3, rtol=0.03)
  np.testing.assert_allclose(variances[500:].mean(), 8.22e-4, rtol=0.03)


def test_rate_and_batch_follow_the_step():
  """Updates end after steps 1, 2, 3, 6 and 9; the rate is that at which they begin."""
  workers = runtime.on_mesh(runtime.make_mesh(a=2, b=2), ('a', 'b'))
  tx = algorithms.large_batch_sgd(
    lambda step: 0.1 * (step + 1.0),
    ((0, 1), (3, 3)),
    axis_name=workers.axis_name,
    program=planning.torus(2, 2),
    momentum=0.0,
    trust_coefficient=1.0,
  )

  def steps(x):
    def step(carry, _):
      x, state = carry
      updates, state = tx.update(x, state, x)
      return (x, state), updates

    (_, state), updates = jax.lax.scan(step, (x, tx.init(x)), length=9)
    return updates, state

  # Gradients are the parameters, so the step is the rate times the parameters.
  updates, state = workers.spmd(steps)(workers.replicate(jnp.full(4, 10.0)))
  rates = [0.1, 0.2, 0.3, 0, 0, 0.4, 0, 0, 0.7]
  np.testing.assert_allclose(-updates[0, :, 0] / 10, rates, rtol=1e-5)
  # Four numbers, then twice a half of them, in each of five updates.
  assert ledger.bytes_sent(state).tolist() == [5 * (16 + 8 + 8)] * 4


@pytest.mark.parametrize(
  ('batches', 'message'),
  [
    ((), 'must have at least one entry'),
    (((1, 1),), 'must begin at step 0'),
    (((0, 1), (0, 2)), 'must have ascending steps'),
    (((0, 0),), r'\[0\]\[1\] must be an integer >= 1, got 0'),
  ],
)
def test_batches_that_are_refused(batches, message):
  with pytest.raises(ValueError, match=f'^large_batch_sgd: batches.*{message}'):
    algorithms.large_batch_sgd(0.1, batches, axis_name='workers')

"""The five methods keep what a program does to its parameters."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from jax_dsgd import runtime
from jax_dsgd._internal import jaxprs
from tests.laws.methods_test import AXIS, noisy
from tests.laws.optimizers_test import rms, variant

RANDOM, LOADED = np.float32(np.random.default_rng(0).normal(size=(2, 32, 16)))
WITH_A_COPY = [
  'error_feedback+non_iid+delay',
  'sign_momentum+delay',
  'gossip',
  'local_steps',
]
with_a_copy = pytest.mark.parametrize('name', WITH_A_COPY)


def models(tx, gradient, edit, steps):
  """Returns the models after each step, [workers, steps, ...]. `edit` comes before each."""

  def of_worker(worker):
    def step(carry, time):
      params = edit(carry[0], time)
      updates, state = tx.update(
        gradient(params, worker, time), carry[1], params
      )
      return (params + updates, state), params + updates

    start = jnp.asarray(RANDOM)
    return jax.lax.scan(step, (start, tx.init(start)), jnp.arange(steps))[1]

  return np.asarray(jax.jit(jax.vmap(of_worker, axis_name=AXIS))(jnp.arange(4)))


def only_noise(params, worker, time):
  return noisy(jnp.ones_like(params), worker, time)


@pytest.mark.sampled
@with_a_copy
def test_loaded_weights_stay(name):
  """They are loaded after `init`, and again after two rounds."""

  def load(params, time):
    return jnp.select([time == 0, time == 16], [LOADED, -LOADED], params)

  found = models(variant(name, optax.adam(1e-3)), only_noise, load, 160)
  assert max(rms(x - LOADED) for x in found[0, :16]) < 0.01
  assert max(rms(x + LOADED) for x in found[0, 16:]) < 0.1
  assert rms(np.ptp(found[:, -1], axis=0)) < 0.02


@pytest.mark.slow
@with_a_copy
def test_a_clamped_entry_leaves_its_bound_when_its_gradient_turns(name):
  def gradient(params, worker, time):
    return jnp.full_like(params, jnp.where(time < 400, -1.0, 1.0))

  tx = variant(name, optax.sgd(0.001, momentum=0.9))
  found = models(tx, gradient, lambda x, _: jnp.clip(x, -9, -3), 520)
  # Dense training needs 7 steps to turn, and then moves by 1.
  assert found[:, -1].mean() == pytest.approx(-4, abs=0.25)


@pytest.mark.slow
@with_a_copy
def test_weights_that_are_loaded_inside_a_round_stay_under_one_jit(name):
  workers = runtime.emulate(4)
  tx = workers.wrap_optimizer(variant(name, optax.adam(1e-3)))

  @jax.jit
  @workers.wrap_step
  def step(params, state, batch):
    grads = jax.grad(lambda x: jnp.mean(batch * x[None]))(params)
    updates, state = tx.update(grads, state, params)
    return params + updates, state

  params, state = jnp.asarray(RANDOM), tx.init(RANDOM)
  batches = np.float32(np.random.default_rng(1).normal(size=(32, 4, 32, 16)))
  for time, batch in enumerate(batches):
    params, state = step(
      jnp.asarray(LOADED) if time == 11 else params, state, batch
    )
  assert 0 < rms(params - LOADED) < 0.02


def test_the_loop_at_the_start_of_a_round_reduces_nothing():
  """On shards that would be a collective beside the forward pass, which deadlocks on CPU."""
  tx = variant('local_steps', optax.adam(1e-3))
  trace = jax.make_jaxpr(tx.update, axis_env=[(AXIS, 4)])
  jaxpr = trace(RANDOM, tx.init(RANDOM), RANDOM).jaxpr
  first = next(
    x for x in jaxprs.equations(jaxpr) if x.primitive.name == 'while'
  )
  body = jaxprs.while_programs(first)[1].jaxpr
  names = {x.primitive.name for x in jaxprs.equations(body)}
  assert 'select_n' in names
  assert not [x for x in names if x.startswith('reduce')]

"""A field of a user's own state may have the name of one of ours."""

import collections

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jax_dsgd as dsgd
from jax_dsgd._internal import membership, state_metrics
from tests.actors.sites_test import job_of, train

AXIS = {'axis_name': 'workers'}
PARAMS = {'w': jnp.ones(8)}
BATCH = np.sin(np.arange(4 * 8) ** 2).astype(np.float32).reshape(4, 8)


def keeping(field, init=lambda params: params):
  """Returns a transform that only keeps a value in a field of its state."""
  state = collections.namedtuple('OwnState', field)
  return optax.GradientTransformation(
    lambda params: state(init(params)), lambda x, state, _=None: (x, state)
  )


def trained(method):
  """Returns the parameters and the state after six steps under the wrappers."""
  workers = dsgd.runtime.emulate(4, **AXIS)
  tx = workers.wrap_optimizer(method, refresh=2)

  def step(params, state, batch):
    grads = jax.grad(lambda x: jnp.mean((x['w'][None] - batch) ** 2))(params)
    updates, state = tx.update(grads, state, params)
    return optax.apply_updates(params, updates), state

  step = jax.jit(workers.wrap_step(step, batch='batch'))
  params, state = PARAMS, tx.init(PARAMS)
  for _ in range(6):
    params, state = step(params, state, BATCH)
  return params, state


@pytest.mark.parametrize('field', ['disagreement', 'all_reduce', 'anchor'])
def test_the_readings_of_a_method_are_the_same(field):
  def read(field):
    own = keeping(field, lambda _: jnp.full(2, jnp.nan))
    tx = optax.chain(own, dsgd.error_feedback(optax.adam(0.1), **AXIS))
    found = state_metrics.read(jax.vmap(tx.init)(BATCH), params=None)
    return found._replace(not_finite=bool(found.not_finite))

  np.testing.assert_equal(read(field), read('other'))


def test_a_field_linear_declares_nothing():
  assert not membership.has_anchor(keeping('linear').init(PARAMS))


def test_a_users_guard_with_a_field_skipped_works_across_sites():
  def run(method):
    job = job_of(
      method,
      loss=lambda params, batch, _: params['a'].sum() + batch[0],
      read=lambda site, step, _: np.full(2, np.nan if step == 1 else 0.0),
    )
    train(job, 4)

  sgd = dsgd.algorithms.allreduce_sgd(0.1, **AXIS)
  run(optax.chain(keeping('skipped', lambda _: np.int32(0)), sgd))
  with pytest.raises(FloatingPointError, match='the loss is not finite'):
    run(optax.chain(keeping('other', lambda _: np.int32(0)), sgd))


@pytest.mark.parametrize('is_of_catalog', [False, True])
def test_the_parameters_do_not_follow_a_constant_anchor(is_of_catalog):
  gossip = dsgd.gossip(optax.sgd(0.5), **AXIS)
  if is_of_catalog:
    gossip = dsgd.algorithms.d_psgd(0.5, dsgd.topologies.ring(4), **AXIS)

  params, state = trained(optax.chain(keeping('anchor'), gossip))
  expected, _ = trained(optax.chain(keeping('other'), gossip))
  chex.assert_trees_all_equal(params, expected)
  # As in the states that users have stored
  assert (state.bytes_sent is None) == is_of_catalog


def test_the_parameters_follow_an_anchor_that_the_exchange_moves():
  state_of = collections.namedtuple('OwnState', 'anchor count')

  def update(grads, state, params):
    """Local SGD, which averages the models after every fourth step."""
    model = optax.tree.add_scale(params, -0.5, grads)
    is_due = state.count % 4 == 3
    mean = jax.lax.pmean(model, 'workers')
    anchor = optax.tree.where(is_due, mean, state.anchor)
    updates = optax.tree.sub(optax.tree.where(is_due, mean, model), params)
    return updates, state_of(anchor, state.count + 1)

  params, state = trained(
    optax.GradientTransformation(lambda x: state_of(x, jnp.int32(0)), update)
  )
  np.testing.assert_allclose(params['w'], state.anchor['w'][0], rtol=1e-6)

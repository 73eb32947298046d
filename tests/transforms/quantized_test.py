"""`quantized_all_reduce` and `clip_by_mean_norm`, with dense training as the referee."""

import functools

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jax_dsgd as dsgd
from tests.laws import programs
from tests.laws.methods_test import (
  AXIS,
  PARAMS,
  dense,
  link_bytes,
  noisy,
  trained,
)

quantized = functools.partial(dsgd.quantized_all_reduce, axis_name=AXIS)
CLIP = optax.clip_by_global_norm(1.0)
ADAM = optax.adam(0.01)
FREEZE = optax.freeze({'kernel': True, 'bias': False})


def skewed(params, worker, step):
  return jax.tree.map(
    lambda x: x + 4.0 * (worker == 0), noisy(params, worker, step)
  )


def error(tx, optimizer, gradient=skewed):
  """The distance from dense training, over the way that it has moved."""
  params, state = trained(tx, gradient, PARAMS, 4, 40)
  expected, _ = trained(dense(optimizer), gradient, PARAMS, 4, 40)
  assert not any(np.ptp(x, axis=0).any() for x in params.values())
  distance = optax.tree.norm(optax.tree.sub(params, expected))
  return distance / optax.tree.norm(expected), state


@pytest.mark.sampled
@pytest.mark.parametrize(
  ('bits', 'most'), [(4, 0.2), (8, 0.02), (16, 0.01), (32, 1e-5)]
)
def test_it_follows_dense_training_on_skewed_data(bits, most):
  optimizer = optax.chain(CLIP, ADAM)
  tx = quantized(optimizer, bits=bits)
  found, state = error(tx, optimizer)
  assert found < most
  sent = link_bytes(tx, PARAMS, 4)
  assert dsgd.ledger.bytes_on_link(state)[0] == pytest.approx(40 * sent, 0.01)
  assert sent / link_bytes(dense(ADAM), PARAMS, 4) == pytest.approx(
    bits / 32, 0.08
  )


@pytest.mark.sampled
@pytest.mark.parametrize(
  'optimizer',
  [
    optax.contrib.schedule_free_adamw(0.01),
    optax.contrib.prodigy(weight_decay=0.1),
    optax.chain(optax.stateless_with_tree_map(lambda x, _: jnp.tanh(x)), ADAM),
  ],
  ids=['schedule_free', 'prodigy', 'tanh'],
)
def test_an_optimizer_that_the_other_methods_refuse_needs_nothing(optimizer):
  assert error(quantized(optimizer, bits=8), optimizer)[0] < 0.03


def test_a_frozen_leaf_is_sent_only_if_other_updates_read_it():
  for parts in (FREEZE, CLIP, ADAM), (ADAM, FREEZE):
    assert link_bytes(quantized(optax.chain(*parts)), PARAMS, 4) < 100
  optimizer = optax.chain(CLIP, optax.sgd(0.1), FREEZE)
  assert error(quantized(optimizer, bits=32), optimizer)[0] < 1e-5


@pytest.mark.sampled
@pytest.mark.parametrize('bits', [4, 16])
def test_all_workers_skip_a_gradient_that_is_not_finite_and_go_on(bits):
  def gradient(params, worker, step):
    grads = noisy(params, worker, step)
    bad = jnp.select([step == 3, step == 9], [jnp.nan, jnp.inf], 0.0)
    return grads | {
      'kernel': grads['kernel'].at[5, 5].add(jnp.where(worker == 2, bad, 0))
    }

  optimizer = optax.apply_if_finite(ADAM, 5)
  found, state = error(quantized(optimizer, bits=bits), optimizer, gradient)
  assert found < 0.05 and (state.inner.total_notfinite == 2).all()
  chex.assert_tree_all_finite(state)


def test_the_optimizer_gets_the_mean_loss():
  tx, x = quantized(optax.polyak_sgd(9.0), bits=32), jnp.ones(2)
  update = jax.jit(jax.vmap(tx.update, axis_name=AXIS))
  updates, _ = update(x, jax.vmap(tx.init)(x), x, value=jnp.array([1.0, 3.0]))
  assert updates.tolist() == [-2, -2]


def test_the_mean_loss_leaves_out_inactive_workers_and_its_bytes_count():
  tx, x = quantized(optax.polyak_sgd(9.0), bits=32), jnp.ones(3)
  update = jax.jit(jax.vmap(tx.update, axis_name=AXIS))
  control = dsgd.transforms.Control(active=jnp.array([True, True, False]))
  value = jnp.array([1.0, 3.0, 8.0])
  updates, state = update(
    x, jax.vmap(tx.init)(x), x, value=value, control=control
  )
  assert updates.tolist() == [-2, -2, -2]
  assert dsgd.ledger.bytes_sent(state)[0] == 4 + 4  # the gradient and the loss


def test_wrong_uses_are_named():
  with pytest.raises(ValueError, match='bits must be'):
    quantized(ADAM, bits=2)
  clip = dsgd.transforms.clip_by_mean_norm(1.0, axis_name=AXIS)
  with pytest.raises(ValueError, match='before the method'):
    link_bytes(dsgd.gossip(optax.chain(clip, ADAM), axis_name=AXIS), PARAMS, 2)


def test_the_clipped_mean_has_the_dense_norm():
  tx = dsgd.transforms.clip_by_mean_norm(1.0, axis_name=AXIS)

  @jax.jit
  @functools.partial(jax.vmap, axis_name=AXIS)
  def norms(grads):
    def step(state, _):
      clipped, state = tx.update(grads, state)
      return state, optax.tree.norm(jax.lax.pmean(clipped, AXIS))

    return jax.lax.scan(step, tx.init(grads), length=200)[1]

  # One example per worker gives a matrix of rank 1.
  left, right = np.random.default_rng(0).standard_normal((2, 8, 96), 'f4')
  grads = [left[:, :, None] * right[:, None], left[:, :5], left[:, 0]]
  found = np.asarray(norms(grads))
  assert abs(found.mean() - 1) < 0.03 and 0.04 < found.std() < 0.12
  equal = [np.broadcast_to(x[0], x.shape) for x in grads]
  np.testing.assert_allclose(norms(equal), 1, rtol=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize('explicit', [False, True])
def test_clipping_by_the_mean_norm_is_the_same_on_shards(explicit):
  def run(workers, params):
    clip = dsgd.transforms.clip_by_mean_norm(0.1, axis_name='data')
    method = programs.method(
      'error_feedback', optax.sgd(0.1), compressor=dsgd.compressors.identity()
    )
    tx = workers.wrap_optimizer(optax.chain(clip, method))

    @jax.jit
    @workers.wrap_step
    def step(x, state, batch):
      grads = jax.grad(lambda x: jnp.mean((batch @ x) ** 2) * 99)(x)
      return tx.update(grads, state, x)

    return np.asarray(step(params, tx.init(params), programs.BATCH)[0])

  params = np.sin(np.arange(512, dtype='f4')).reshape(4, 128)
  expected = run(programs.on_mesh(2), params)
  mesh = programs.on_mesh(2, model=2).mesh
  mesh = jax.make_mesh((2, 2), mesh.axis_names) if explicit else mesh
  with jax.set_mesh(mesh):
    params = jax.device_put(params, jax.P(None, 'model'))
    found = run(dsgd.runtime.on_mesh(mesh, 'data'), params)
  np.testing.assert_allclose(found, expected, atol=1e-7)

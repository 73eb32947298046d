"""Workers start from one model, and resetting the moments does not move it."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax._src import dispatch
from jax.sharding import PartitionSpec

import jax_dsgd as dsgd
from tests.laws import programs

W = 4
DRAWN = {
  'scale': np.ones((W, 16), np.float32),
  'kernel': np.random.default_rng(0).normal(0, 0.02, (W, 32, 16)).astype('f4'),
}
EQUAL = jax.tree.map(lambda x: x[np.zeros(W, int)], DRAWN)


def method(name, **options):
  return getattr(dsgd, name)(optax.adam(1e-3), axis_name='data', **options)


def initializer(way, tx):
  mesh = jax.sharding.Mesh(np.array(jax.devices()[:W]), ('data',))
  rows = PartitionSpec('data')

  def of_row(params):
    state = tx.init(jax.tree.map(lambda x: x[0], params))
    return jax.tree.map(lambda x: x[None], state)

  mapped = jax.shard_map(of_row, mesh=mesh, in_specs=rows, out_specs=rows)
  on_mesh = dsgd.runtime.on_mesh(mesh, 'data')
  return {
    'emulate': functools.partial(
      dsgd.runtime.emulate(W, axis_name='data').init, tx
    ),
    'mesh': lambda x: on_mesh.init(tx, jax.device_put(x, on_mesh.sharding)),
    'pmap': jax.pmap(tx.init),
    'named pmap': jax.pmap(tx.init, 'data'),
    'shard_map': jax.jit(mapped),
  }[way]


@pytest.mark.sampled
@pytest.mark.parametrize(
  'way', ['emulate', 'mesh', 'pmap', 'named pmap', 'shard_map']
)
@pytest.mark.parametrize('name', programs.METHODS)
def test_init_refuses_weights_that_each_worker_has_drawn(name, way):
  init = initializer(way, method(name))
  # So much differ the models inside a round, from which a program may take a state's shapes.
  jax.block_until_ready(init(optax.tree.add_scale(EQUAL, 0.2, DRAWN)))
  with pytest.raises(Exception, match='must start from the same parameters'):
    jax.block_until_ready(init(DRAWN))
  dispatch.runtime_tokens.clear()  # They would raise the error again in a later test.


def test_init_compares_sharded_workers_too():
  mesh = jax.make_mesh((W, 2), ('data', 'model'))
  workers = dsgd.runtime.on_mesh(mesh, 'data')
  sharding = jax.NamedSharding(mesh, PartitionSpec('data', 'model'))
  tx = method('error_feedback')
  with jax.set_mesh(mesh):
    workers.init(tx, jax.device_put(EQUAL, sharding))
    with pytest.raises(ValueError, match='must start from the same'):
      workers.init(tx, jax.device_put(DRAWN, sharding))


def test_an_outer_state_does_not_share_the_buffer_of_the_parameters():
  keeps = optax.GradientTransformation(lambda x: x, lambda x, y, _: (x, y))
  params = jnp.ones(3)
  state = dsgd.transforms.local_steps(optax.sgd(1), keeps, 2).init(params)
  params.delete()
  assert state.outer.tolist() == [1, 1, 1]


def train(tx, x, steps, reset_at=None):
  targets = 1 + np.random.default_rng(0).normal(0, 0.1, x.shape).astype('f4')

  @jax.jit
  @functools.partial(jax.vmap, axis_name='data')
  def step(x, state, target):
    updates, state = tx.update(x - target, state, x)
    return x + updates, state

  state = jax.vmap(tx.init)(x)
  for i in range(steps):
    if i == reset_at:
      state = optax.tree.map_params(tx, jnp.zeros_like, state)
    x, state = step(x, state, targets)
    yield x, state


@pytest.mark.sampled
@pytest.mark.parametrize('name', ['local_steps', 'error_feedback', 'gossip'])
def test_diagnostics_names_models_that_have_never_met(name):
  *_, (x, state) = train(method(name), 50 * DRAWN['kernel'], 200)
  with pytest.warns(UserWarning, match='never met'):
    dsgd.diagnostics(state, x)


@pytest.mark.sampled
@pytest.mark.parametrize(
  ('name', 'options'),
  [*((x, {}) for x in programs.METHODS), ('error_feedback', {'delay': 1})],
)
def test_a_reset_of_the_moments_keeps_the_model(name, options):
  start = np.ones((W, 64), np.float32)
  for x, _ in train(method(name, **options), start, 24, reset_at=11):
    assert np.abs(x - 1).max() < 0.1

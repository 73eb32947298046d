"""A dense run continues under a method, and back."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import jax_dsgd as dsgd
from jax_dsgd.checkpoint import from_dense, to_dense
from tests.laws import programs
from tests.laws.programs import ADAM, assert_close, method

MUON = optax.contrib.muon(0.02)
SGD = optax.sgd(0.01, 0.9)
TRACE = optax.trace(0.5)
FACTORED = optax.adafactor(0.01, min_dim_size_to_factor=2)
LABELS = {'b': 'b', 'w': 'w'}
# The dense optimizer, and a method around it
CASES = {name: (ADAM, method(name)) for name in programs.METHODS} | {
  'delay': (ADAM, method('sign_momentum', delay=1)),
  'non_iid': (ADAM, method('gossip', non_iid=True)),
  'muon': (MUON, method('local_steps', MUON, non_iid=True)),
  'outer_alike': (SGD, method('local_steps', SGD, outer=SGD)),
  'stateless': (optax.sgd(0.01), method('gossip', optax.sgd(0.01))),
  'guard': (
    ADAM,
    dsgd.transforms.skip_nonfinite(method('gossip'), axis_name='data'),
  ),
  'chain': (
    optax.chain(TRACE, SGD),
    optax.chain(TRACE, method('compression', SGD)),
  ),
  'partition': (
    optax.partition({'b': ADAM, 'w': ADAM}, LABELS),
    optax.partition(
      {'b': method('gossip'), 'w': method('local_steps')}, LABELS
    ),
  ),
}


@functools.cache
def dense_run(optimizer, steps=3):
  return programs.train(programs.create(optimizer), steps)


@pytest.mark.parametrize('case', CASES)
def test_the_way_there_and_back_changes_nothing(case):
  optimizer, bare = CASES[case]
  dense = dense_run(optimizer)
  workers = programs.on_mesh(4)
  rows = workers.replicate(dense.params)
  for tx, params, like in [
    (bare, dense.params, None),
    (bare, rows, workers.init(bare, rows)),
    (bare, dense.params, workers.init(bare, rows)),
    (
      dsgd.runtime.emulate(3, axis_name='data').wrap_optimizer(bare),
      dense.params,
      None,
    ),
  ]:
    state = from_dense(tx, dense.params, dense.opt_state, like=like)
    shapes = jax.eval_shape(optimizer.init, dense.params)
    assert_close(
      to_dense(tx, params, state, like=shapes), (dense.params, dense.opt_state)
    )


def test_the_outer_momentum_is_not_taken_for_the_inner_one():
  dense = dense_run(SGD)
  state = from_dense(CASES['outer_alike'][1], dense.params, dense.opt_state)
  assert_close(state.inner[0], dense.opt_state)
  assert not any(x.any() for x in jax.tree.leaves(state.outer))


@pytest.mark.parametrize(
  ('name', 'optimizer', 'inner', 'options'),
  [
    *(pytest.param(x, ADAM, {}, {}, id=x) for x in programs.METHODS),
    pytest.param(
      'gossip',
      ADAM,
      {'a': 2, 'b': 2},
      {'specs': {'b': jax.P('b'), 'w': jax.P('b', 'a')}},
      id='shards',
    ),
    pytest.param(
      'local_steps', MUON, {'a': 2}, {}, id='muon', marks=pytest.mark.slow
    ),
    pytest.param(
      'gossip', FACTORED, {'a': 2}, {}, id='factored', marks=pytest.mark.slow
    ),
    pytest.param('gossip', ADAM, {'a': 2}, {'flat': True}, id='flat'),
  ],
)
def test_one_worker_continues_as_the_dense_run(name, optimizer, inner, options):
  dense, later = dense_run(optimizer), dense_run(optimizer, 5)
  workers = programs.on_mesh(1, **inner)
  tx = workers.wrap_optimizer(method(name, optimizer), **options)
  state = from_dense(tx, dense.params, jax.device_get(dense.opt_state))
  run = programs.train(dense.replace(tx=tx, opt_state=state), 2)
  found = to_dense(tx, run.params, run.opt_state, like=dense.opt_state)
  assert_close(found, (later.params, later.opt_state), 1e-5)


def test_leaving_inside_a_round_averages_models_and_moments():
  dense = dense_run(ADAM)
  tx = method('local_steps')
  workers = programs.on_mesh(4)
  params, state = workers.replicate((dense.params, dense.opt_state))
  state = workers.spmd(functools.partial(from_dense, tx))(params, state)

  def step(params, state, x):
    updates, state = tx.update(
      jax.grad(programs.loss)(params, x), state, params
    )
    return optax.apply_updates(params, updates), state

  params, state = workers.spmd(step)(
    params, state, workers.split(programs.BATCH)
  )
  means = dsgd.runtime.average((params, state.inner[0]))
  assert_close(to_dense(tx, params, state, like=dense.opt_state), means, 1e-6)

  tx = programs.on_mesh(4, model=2).wrap_optimizer(tx)
  state = from_dense(tx, dense.params, dense.opt_state)
  run = programs.train(dense.replace(tx=tx, opt_state=state), 1)
  found = to_dense(tx, run.params, run.opt_state, like=dense.opt_state)
  assert_close(found, means, 1e-6)


@pytest.mark.parametrize('shape', [(4, 1), (2, 2)])
def test_explicit_axes_and_donation(shape):
  mesh = jax.make_mesh(shape, ('data', 'model'))
  dense = dense_run(ADAM)
  with jax.set_mesh(mesh):
    params = jax.device_put(dense.params, jax.P('model'))
    tx = dsgd.runtime.on_mesh(mesh, 'data').wrap_optimizer(method('gossip'))
    like = ADAM.init(params)
    state = from_dense(tx, params, dense.opt_state)
    assert jax.tree.map(jax.typeof, state) == jax.tree.map(
      jax.typeof, tx.init(params)
    )
    _, back = to_dense(tx, params, state, like=like)
  jax.tree.map(lambda x: x.delete(), state)
  assert back[0].mu['w'].sharding == params['w'].sharding
  assert_close(back, dense.opt_state)


def test_under_jit_each_device_holds_only_its_row():
  dense = dense_run(ADAM)
  tx = programs.on_mesh(4).wrap_optimizer(method('gossip'))
  state = jax.jit(functools.partial(from_dense, tx))(
    dense.params, dense.opt_state
  )
  assert all(len(x.addressable_data(0)) == 1 for x in jax.tree.leaves(state))


def test_an_optimizer_of_nnx():
  model, dense = programs.create_nnx(ADAM)
  programs.train_nnx(model, dense, 2)
  tx = programs.on_mesh(2, model=2).wrap_optimizer(method('local_steps'))
  clone, new = programs.create_nnx(tx, nnx.clone(model))
  params = nnx.state(clone, nnx.Param)
  new.opt_state = from_dense(tx, params, dense.opt_state, like=new.opt_state)
  programs.train_nnx(clone, new, 1)
  programs.train_nnx(model, dense, 1)
  params, back = to_dense(
    tx, nnx.state(clone, nnx.Param), new.opt_state, like=dense.opt_state
  )
  assert_close(back[0].mu, dense.opt_state[0].mu, 1e-6)
  nnx.update(model, params)
  dense.opt_state = back
  programs.train_nnx(model, dense, 1)
  assert dense.opt_state[1].count[...] == 4


def test_keys_and_infinities_are_copied():
  optimizer = optax.chain(
    optax.add_noise(1.0, 0.5, key=3), optax.contrib.reduce_on_plateau()
  )
  x = jnp.ones(3)
  _, dense = optimizer.update(x, optimizer.init(x), value=np.inf)
  tx = method('gossip', optimizer)
  workers = programs.on_mesh(2)
  state = from_dense(tx, x, dense, like=workers.init(tx, workers.replicate(x)))
  _, back = to_dense(tx, x, state, like=optimizer.init(x))
  assert jax.tree.all(jax.tree.map(lambda x, y: x == y, back, dense))


@pytest.mark.parametrize(
  ('optimizer', 'change', 'message'),
  [
    (optax.adabelief(0.1), None, 'ScaleByAdamState.count.*ScaleByBeliefState'),
    (optax.adam(0.1), None, 'ScaleByScheduleState.count.*no further leaf'),
    (optax.chain(ADAM, ADAM), None, 'no further leaf in the dense'),
    (optax.adam(0.1, mu_dtype='bfloat16'), None, 'mu/b.*without rounding'),
    (ADAM, lambda x: [y._asdict() for y in x], 'with the classes'),
    (ADAM, dsgd.runtime.emulate(4).replicate, 'a dense state has no rows'),
  ],
)
def test_another_state_raises(optimizer, change, message):
  dense = dense_run(ADAM)
  state = change(dense.opt_state) if change else dense.opt_state
  with pytest.raises(ValueError, match=message):
    from_dense(method('gossip', optimizer), dense.params, state)


def test_a_wrapped_state_needs_its_wrapped_optimizer():
  tx, params = method('gossip'), programs.params()
  state = programs.on_mesh(4).wrap_optimizer(tx).init(params)
  with pytest.raises(ValueError, match='both be from wrap_optimizer'):
    to_dense(tx, params, state, like=ADAM.init(params))

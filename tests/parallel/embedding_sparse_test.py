"""Sparse gradients of tables: the numbers of the dense path, at a cost that ignores the rows."""

from __future__ import annotations

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

from jax_dsgd import (
  algorithms,
  checkpoint,
  ledger,
  parallel,
  runtime,
  transforms,
)
from jax_dsgd.transforms._local import copies

SIZES = {'group': 2, 'shard': 2}
EMULATED = runtime.emulate(SIZES)
ON_MESH = runtime.on_mesh(
  runtime.make_mesh(**SIZES, devices=jax.devices()[:4]), tuple(SIZES)
)
STEPS = 5
METHOD = algorithms.sparse_2d(
  optax.linear_schedule(0.2, 0.1, STEPS),
  2,
  axis_name='group',
  inner_axis_name='shard',
  moment_scale=2,
)


@pytest.fixture(autouse=True)
def small_chunks(monkeypatch):
  """A shard of the items is five chunks and a rest, its moments one and a rest."""
  monkeypatch.setattr(copies, '_CHUNK_BYTES', 32)


def start(workers, tx, dtype='float32'):
  """Two tables that are looked up, one that is used whole, and a dense parameter."""
  rng = np.random.default_rng(0)
  shapes = {'items': (22, 3), 'users': (4, 8), 'whole': (2, 1)}
  tables = {k: rng.normal(size=v).astype(dtype) for k, v in shapes.items()}
  whole = {'kernel': rng.normal(size=(8, 3)).astype('f'), 'tables': tables}
  params = parallel.shard_tables(whole, shards=2, groups=2, tables='tables/*')
  return params, workers.init(tx, workers.place(params))


def batches():
  """Ids [devices, steps, ...] with repeats; bags of items have empty places."""
  rng = np.random.default_rng(1)
  return {
    'items': rng.integers(-5, 20, size=(4, STEPS, 3, 2)).clip(-1),
    'users': rng.integers(0, 4, size=(4, STEPS, 3)),
  }


def loss(params, vectors):
  bags = vectors['tables']['items'].astype('f').sum(axis=-2)
  users = vectors['tables']['users'].astype('f') @ params['kernel']
  return jnp.mean(jnp.sin(bags * users + params['tables']['whole'][0, 0]))


def dense_gradient(params, ids):
  def dense_loss(params):
    tables = {
      'tables': {name: params['tables'][name] for name in ids['tables']}
    }
    return loss(params, parallel.look_up(tables, ids, axis_name='shard'))

  return jax.value_and_grad(dense_loss)(params)


sparse_gradient = parallel.sparse_value_and_grad(loss, axis_name='shard')


def step_of(gradient, tx):
  def step(carry, x, **extra):
    params, state = carry
    ids, control = x
    value, gradients = gradient(params, {'tables': ids})
    updates, state = tx.update(
      gradients, state, params, control=control, **extra
    )
    return (optax.apply_updates(params, updates), state), value

  return step


@functools.cache
def trainer(workers, gradient, tx):
  return workers.scan(step_of(gradient, tx))


def train(
  workers, gradient, tx=METHOD, dtype='float32', ids=None, control=None
):
  xs = (ids or batches(), control)
  return trainer(workers, gradient, tx)(start(workers, tx, dtype), xs)


def assert_close(found, expected, tolerance=1e-5):
  def compare(x, y):
    assert x.dtype == y.dtype
    x, y = np.asarray(x, np.float64), np.asarray(y, np.float64)
    np.testing.assert_allclose(x, y, rtol=tolerance, atol=tolerance / 10)

  jax.tree.map(compare, found, expected)


@pytest.mark.slow
@pytest.mark.parametrize(
  'workers', [EMULATED, ON_MESH], ids=['emulated', 'mesh']
)
def test_parameters_state_and_losses_are_those_of_the_dense_path(workers):
  found = train(workers, sparse_gradient)
  assert_close(found, train(EMULATED, dense_gradient))
  (params, state), _ = found
  before = start(EMULATED, METHOD)[0]['tables']['items']
  moved = np.abs(np.asarray(params['tables']['items']) - before)
  assert moved[:, :10].max() > 0.1 and moved[:, 10].max() == 0
  # Two averages of 11, 2 and 1 rows with their moments; the kernel in each step.
  assert ledger.bytes_sent(state)[0] == 2 * 4 * (44 + 18 + 2) + STEPS * 4 * 24


@pytest.mark.slow
def test_bfloat16_tables_in_one_round_differ_from_dense_ones_by_rounding():
  ids = jax.tree.map(lambda x: x[:, :2], batches())
  round_fn = ON_MESH.spmd(runtime.one_round(step_of(sparse_gradient, METHOD)))
  found, _ = round_fn(start(ON_MESH, METHOD, jnp.bfloat16), (ids, None))
  expected, _ = train(EMULATED, dense_gradient, dtype=jnp.bfloat16, ids=ids)
  assert_close(found, expected, tolerance=2**-5)


@pytest.mark.slow
def test_skipped_steps_and_inactive_groups_are_those_of_the_dense_path():
  """An id outside of the table comes in the step that would end the first round."""
  tx = transforms.skip_nonfinite(METHOD, axis_name=tuple(SIZES))
  ids = batches()
  ids['items'][3, 1, 0, 0] = 22
  active = np.ones((4, STEPS), bool)
  active[:2, 2] = False
  options = {'ids': ids, 'control': transforms.Control(active=active)}
  found, losses = train(EMULATED, sparse_gradient, tx, **options)
  assert_close(found, train(EMULATED, dense_gradient, tx, **options)[0])
  assert np.isnan(losses[3, 1]) and found[1].skipped[0] == 1
  assert all(np.isfinite(x).all() for x in jax.tree.leaves(found))


@pytest.mark.slow
def test_each_path_resumes_the_checkpoint_of_the_other(tmp_path):
  """It is saved in the middle of a round."""
  paths = (dense_gradient, sparse_gradient)
  resumed = []
  for i, (first, second) in enumerate((paths, paths[::-1])):
    with checkpoint.Checkpoints(tmp_path / str(i)) as checkpoints:
      checkpoints.save(STEPS, train(EMULATED, first)[0])
      carry = checkpoints.restore(start(EMULATED, METHOD))
    resumed.append(trainer(EMULATED, second, METHOD)(carry, (batches(), None)))
  assert_close(*resumed, tolerance=1e-4)


def test_an_nnx_model_trains_a_whole_table_with_sgd():
  model = nnx.Dict(users=nnx.Embed(5, 2, rngs=nnx.Rngs(0)))
  before = np.asarray(model['users'].embedding[...])
  optimizer = nnx.Optimizer(model, optax.sgd(0.5), wrt=nnx.Param)
  gradient = parallel.sparse_value_and_grad(
    lambda params, vectors, scale: (
      scale * vectors['users/embedding'].sum(),
      7,
    ),
    axis_name=None,
    has_aux=True,
  )

  @nnx.jit
  def step(model, optimizer, ids):
    (_, aux), grads = gradient(nnx.state(model), {'users/embedding': ids}, 2.0)
    optimizer.update(model, grads)
    return aux

  assert step(model, optimizer, jnp.array([4, -1, 1, 4])) == 7
  moved = before - model['users'].embedding[...]
  np.testing.assert_allclose(moved[:, 0], [0, 1, 0, 0, 2], atol=1e-6)


def test_workers_of_a_vmap_average_only_when_their_own_round_ends():
  """Two independent runs in an outer vmap, one step apart."""
  tx = transforms.average_copies(optax.sgd(1.0), 2, axis_name='group')

  def step(table, count):
    gradient = transforms.SparseRows(jnp.array([0]), table[:1], rows=2)
    state = tx.init(table)._replace(step=count)
    return optax.apply_updates(table, tx.update(gradient, state, table)[0])

  runs = jax.vmap(jax.vmap(step, (0, None), axis_name='group'), (None, 0))
  found = jax.jit(runs)(jnp.arange(4.0).reshape(2, 2, 1), jnp.arange(2))
  assert found[..., 0].tolist() == [[[0, 1], [0, 3]], [[0, 2], [0, 2]]]


def trace_step(tx, ids=None):
  def step(params, ids):
    carry = (params, tx.init(params))
    return step_of(sparse_gradient, tx)(carry, (ids, None))

  params = jax.eval_shape(lambda: start(EMULATED, optax.identity())[0])
  ids = jax.tree.map(lambda x: x[:, 0], ids or batches())
  jax.eval_shape(EMULATED.spmd(step), params, ids)


@pytest.mark.parametrize(
  ('tx', 'message'),
  [
    (optax.adam(0.1), 'needs a dense array, got SparseRows'),
    (optax.sgd(0.1, momentum=0.9), 'needs a dense array'),
    (optax.chain(METHOD, optax.scale(0.5)), 'needs a dense array'),
    (optax.chain(optax.clip_by_global_norm(1.0), METHOD), 'SparseRows'),
    (
      algorithms.sparse_2d(0.1, axis_name='group', moment_scale=2, tables='x'),
      "leaf 'tables/items' must be dense",
    ),
  ],
)
def test_transforms_that_need_dense_arrays_raise(tx, message):
  with pytest.raises(ValueError, match=message):
    trace_step(tx)


def test_ids_without_a_table_raise():
  ids = {'user': batches()['users']}
  with pytest.raises(ValueError, match=r"tables/users.* got \['tables/user'\]"):
    trace_step(METHOD, ids)

"""Lookups in sharded tables, against `take` of the whole tables, emulated and on a mesh."""

from __future__ import annotations

import functools

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from jax_dsgd import ledger, parallel, runtime

GROUPS = 2
SHARDS = 4
SIZES = {'group': GROUPS, 'shard': SHARDS}
EMULATED = runtime.emulate(SIZES)
ON_MESH = runtime.on_mesh(runtime.make_mesh(**SIZES), ('group', 'shard'))
look_up = functools.partial(parallel.look_up, axis_name='shard')


def tables():
  """Two tables of different sizes."""
  rng = np.random.default_rng(0)
  return {
    'items': rng.normal(size=(400, 6)).astype(np.float32),
    'users': rng.normal(size=(12, 3)).astype(np.float32),
  }


def skewed_ids(seed=0):
  """Ids for all devices, mostly small ones; several per example for the items."""
  rng = np.random.default_rng(seed)
  items = np.minimum(rng.geometric(0.1, size=(8, 10, 3)) - 1, 79)
  users = rng.integers(0, 12, size=(8, 10))
  return {'items': items.astype(np.uint8), 'users': users.astype(np.int16)}


def sharded(whole):
  return parallel.shard_tables(whole, shards=SHARDS, groups=GROUPS)


@pytest.mark.slow
@pytest.mark.parametrize(
  'workers', [EMULATED, ON_MESH], ids=['emulated', 'mesh']
)
def test_equals_take_bit_for_bit_and_has_the_gradient_of_the_group(workers):
  """Each group has its own examples, and the gradients of its own mean loss."""
  whole = tables()
  ids = skewed_ids()
  weights = np.random.default_rng(1).normal(size=(8, 10, 1)).astype(np.float32)

  def loss(vectors, weights):
    bags = vectors['items'].sum(axis=-2)
    return jnp.mean(jnp.sin(bags[..., :3] * vectors['users']) * weights)

  def device_step(tables, ids, weights):
    def own_loss(tables):
      vectors = look_up(tables, ids)
      return loss(vectors, weights), vectors

    return jax.grad(own_loss, has_aux=True)(tables)

  def group_loss(whole, ids, weights):
    return loss(jax.tree.map(lambda t, i: t[i], whole, ids), weights)

  gradients, vectors = workers.spmd(device_step)(sharded(whole), ids, weights)
  by_group = jax.tree.map(
    lambda x: x.reshape(GROUPS, SHARDS, *x.shape[1:]), (ids, weights)
  )
  expected = jax.jit(jax.vmap(jax.grad(group_loss), (None, 0, 0)))(
    whole, *by_group
  )
  for name, table in whole.items():
    np.testing.assert_array_equal(vectors[name], table[ids[name]])
    rows = np.asarray(gradients[name]).reshape(
      GROUPS, SHARDS, -1, table.shape[1]
    )
    gradient = rows.swapaxes(1, 2).reshape(GROUPS, *table.shape)
    np.testing.assert_allclose(gradient, expected[name], rtol=1e-5, atol=1e-7)


def test_narrow_tables_are_sent_narrow():
  """A vector of bfloat16 arrives as it was."""
  table = tables()['users'].astype(jnp.bfloat16)
  ids = skewed_ids()['users']
  found = EMULATED.spmd(look_up)(sharded(table), ids)
  assert found.dtype == jnp.bfloat16
  np.testing.assert_array_equal(found, table[ids])


def test_empty_places_are_zero_and_others_outside_of_the_table_nan():
  """Also in the gradient, where they change nothing."""
  whole = tables()['users']
  ids = np.tile(np.int32([5, -1, 12, 2**31 - 1, -7]), (8, 1))

  def step(table, ids):
    found, transpose = jax.vjp(lambda table: look_up(table, ids), table)
    return found, transpose(jnp.ones_like(found))[0]

  found, gradient = EMULATED.spmd(step)(sharded(whole), ids)
  expected = np.zeros((5, 3), np.float32)
  expected[0] = whole[5]
  expected[[2, 3]] = np.nan
  np.testing.assert_array_equal(found, np.tile(expected, (8, 1, 1)))
  total = parallel.join_tables(gradient, shards=SHARDS)
  np.testing.assert_array_equal(total[5], np.ones(3))
  assert np.count_nonzero(total) == 3


def test_the_needed_capacity_is_enough_and_less_gives_nan():
  whole = tables()['items']
  ids = skewed_ids()['items']
  needed = parallel.needed_capacity(ids, shards=SHARDS)
  assert 1 < needed < 10  # of 30 ids per device

  def found(table, ids):
    return [look_up(table, ids, capacity=c) for c in (needed, needed - 1)]

  enough, less = map(np.asarray, EMULATED.spmd(found)(sharded(whole), ids))
  np.testing.assert_array_equal(enough, whole[ids])
  missing = np.isnan(less)
  assert 0 < missing.mean() < 0.2
  np.testing.assert_array_equal(less[~missing], whole[ids][~missing])


def test_sends_the_ids_and_two_vectors_per_slot():
  """The compiled step of both tables: three all-to-alls inside the groups, and no more bytes."""
  capacity = 5
  ids = skewed_ids()

  def step(tables, ids):
    def loss(tables):
      vectors = look_up(tables, ids, capacity=capacity)
      return sum(jnp.sum(x**2) for x in jax.tree.leaves(vectors))

    return jax.grad(loss)(tables)

  arguments = ON_MESH.place((sharded(tables()), ids))
  text = jax.jit(ON_MESH.spmd(step)).lower(*arguments).compile().as_text()
  found = ledger.collectives(text)
  assert [c.kind for c in found] == ['all-to-all'] * 3
  # A device holds 3 rows of the users: nobody asks it for more.
  items = SHARDS * capacity * (4 + 2 * 4 * 6)
  users = SHARDS * 3 * (4 + 2 * 4 * 3)
  assert sum(c.nbytes for c in found) == items + users


def test_bad_arguments_are_refused():
  whole = {'users': tables()['users']}
  step = EMULATED.spmd(look_up)
  with pytest.raises(ValueError, match="ids of 'users' must be integers"):
    step(sharded(whole), {'users': np.zeros((8, 2), np.float32)})
  with pytest.raises(ValueError, match='capacity must be an integer >= 1'):
    look_up(whole, whole, capacity=0)


def test_devices_of_a_bare_vmap_may_share_their_ids():
  def total(table):
    return look_up(table, jnp.array([3, 0, 3])).sum()

  shards = parallel.shard_tables(jnp.ones((4, 1)), shards=2)
  gradient = jax.jit(jax.vmap(jax.grad(total), axis_name='shard'))(shards)
  assert parallel.join_tables(gradient, shards=2)[:, 0].tolist() == [1, 0, 0, 2]

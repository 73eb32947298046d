"""Tables on several groups of devices: their averages, and another number of groups."""

from __future__ import annotations

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from jax_dsgd import (
  algorithms,
  checkpoint,
  parallel,
  runtime,
  topologies,
  transforms,
)

ROWS, WIDTH, EXAMPLES = 12, 3, 16
look_up = functools.partial(parallel.look_up, axis_name='shard')


def examples(seed=0):
  """Ids and targets of a whole batch."""
  rng = np.random.default_rng(seed)
  ids = rng.integers(0, ROWS, size=EXAMPLES)
  return ids.astype(np.int32), rng.normal(size=(EXAMPLES, WIDTH)).astype('f')


def model(seed=0):
  """A table, and a vector that is not sharded."""
  rng = np.random.default_rng(seed)
  return {
    'bias': rng.normal(size=(1, WIDTH)).astype('f'),
    'tables': rng.normal(size=(ROWS, WIDTH)).astype('f'),
  }


def error(vectors, bias, targets):
  return jnp.mean((vectors + bias - targets) ** 2)


def device_step(tx, params, state, ids, targets):
  """The step of one device."""

  def loss(params):
    return error(look_up(params['tables'], ids), params['bias'], targets)

  updates, state = tx.update(jax.grad(loss)(params), state, params)
  return optax.apply_updates(params, updates), state


def test_averaged_weights_are_averaged_gradients_with_sgd():
  """On a mesh of two groups of two devices, by local steps and by gossip; tables move by 0.1."""
  mesh = runtime.make_mesh(group=2, shard=2)
  workers = runtime.on_mesh(mesh, ('group', 'shard'))
  mean = transforms.mean_over('group')
  sgd = optax.sgd(0.5)
  both = topologies.complete(2)
  methods = (
    optax.chain(mean, sgd),
    transforms.local_steps(sgd, optax.chain(mean, optax.sgd(1.0)), 1),
    optax.chain(sgd, transforms.mix_neighbors(both, axis_name='group')),
  )

  def train(params, ids, targets):
    def step(carry, _):
      new_carry = [
        device_step(tx, *tx_carry, ids, targets)
        for tx, tx_carry in zip(methods, carry, strict=True)
      ]
      return new_carry, None

    start = [(params, tx.init(params)) for tx in methods]
    carry, _ = jax.lax.scan(step, start, length=10)
    return [params['tables'] for params, _ in carry]

  rows = parallel.shard_tables(model(), shards=2, groups=2, tables='tables')
  gradients, *weights = workers.spmd(train)(rows, *workers.split(examples()))
  for tables in weights:
    np.testing.assert_allclose(tables, gradients, atol=1e-6)
  assert np.abs(gradients - rows['tables']).max() > 0.1


def next_tables(params, moments, rate, groups):
  """One step of the method on whole tables, by its recurrence."""
  ids, targets = (x.reshape(groups, -1, *x.shape[1:]) for x in examples(1))

  def loss(table, ids, targets):
    return error(table[ids], params['bias'], targets)

  gradients = jax.vmap(jax.grad(loss), (None, 0, 0))(
    params['tables'], ids, targets
  )
  g = np.asarray(gradients, np.float64)
  moments = moments + np.mean(g**2, axis=-1)  # [groups, rows]
  steps = rate * g / np.sqrt(moments / groups + 1e-16)[..., None]
  return params['tables'] - steps.mean(0), moments.mean(0)


def method(groups):
  return algorithms.sparse_2d(
    0.1, axis_name='group', inner_axis_name='shard', moment_scale=groups
  )


def train(groups, whole, *, seed, steps):
  """Trains whole tables, and their state if there is one, on four emulated devices."""
  workers = runtime.emulate({'group': groups, 'shard': 4 // groups})
  tx = method(groups)
  cut = {'shards': 4 // groups, 'tables': '*tables*'}

  @jax.jit
  def run(whole, ids, targets):
    rows = parallel.shard_tables(whole, groups=groups, **cut)
    if len(rows) == 1:
      rows = (*rows, workers.spmd(tx.init)(*rows))
    step = workers.spmd(functools.partial(device_step, tx))
    for _ in range(steps):
      rows = step(*rows, ids, targets)
    return parallel.join_tables(rows, **cut)

  return run(whole, *workers.split(examples(seed)))


def row_moments(state):
  moments = optax.tree.get(state.inner_states[True], 'sum_of_squares')
  return np.asarray(moments['tables'])


@pytest.mark.slow
def test_a_checkpoint_continues_on_another_number_of_groups(tmp_path):
  """From two groups of two devices: the next step is that of the new groups with the same v."""
  whole = train(2, (model(),), seed=0, steps=1)
  with checkpoint.Checkpoints(tmp_path) as checkpoints:
    checkpoints.save(1, whole)
    params, state = checkpoints.restore(jax.eval_shape(lambda: whole))

  for groups in (1, 4):
    found, new_state = train(groups, (params, state), seed=1, steps=1)
    table, moments = next_tables(params, row_moments(state), 0.1, groups)
    np.testing.assert_allclose(found['tables'], table, atol=1e-6)
    np.testing.assert_allclose(row_moments(new_state), moments, rtol=1e-5)


def test_joined_tables_are_those_that_were_cut():
  whole = model() | {'step': jnp.int32(7)}
  rows = parallel.shard_tables(whole, shards=4, groups=2, tables='tables')
  assert jax.tree.map(jnp.shape, rows) == {
    'bias': (8, 1, WIDTH),
    'tables': (8, ROWS // 4, WIDTH),
    'step': (8,),
  }
  joined = parallel.join_tables(rows, shards=4, tables='tables')
  jax.tree.map(np.testing.assert_array_equal, joined, whole)


def test_tables_that_do_not_fit_are_refused():
  table = {'users': jnp.zeros((10, 4))}
  with pytest.raises(ValueError, match="'users' must have a multiple of 4"):
    parallel.shard_tables(table, shards=4)
  with pytest.raises(ValueError, match="'users' must have a row for each of 4"):
    parallel.join_tables(table, shards=4)
  with pytest.raises(ValueError, match='at most 80 bytes, .* got 160'):
    parallel.group_sizes(table, devices=8, memory=10)


@pytest.mark.parametrize(
  ('memory', 'groups', 'expected'),
  [(20, 4, 1), (40, 4, 2), (79, 4, 2), (80, 4, 4), (1e9, 4, 4), (1e9, 8, 8)],
)
def test_groups_are_as_many_as_the_memory_allows(memory, groups, expected):
  """A table of 160 bytes on 8 devices needs 20 bytes per device and group."""
  sizes = parallel.group_sizes(
    jnp.zeros((10, 4)), devices=8, memory=memory, groups=groups
  )
  assert sizes == {'group': expected, 'shard': 8 // expected}

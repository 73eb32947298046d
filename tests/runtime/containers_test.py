"""Any container may hold the state of a wrapped optimizer."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jax_dsgd as dsgd
from tests.runtime.wrapped_step_test import (
  AXIS,
  BATCH,
  EMULATED,
  MEAN,
  PARAMS,
  assert_close,
  mean_error,
  on_mesh,
  step_of,
)

ADAM = optax.inject_hyperparams(optax.adam)(0.1)
DENSE = optax.chain(dsgd.transforms.mean_over(AXIS), ADAM)
LOCAL = dsgd.algorithms.local_sgd(0.1, 3, axis_name=AXIS)
leaves = jax.tree.leaves


def shapes(tree):
  return jax.tree.map(jnp.shape, tree)


def metrics_of(state):
  inner = state.method[1]
  return state.steps, inner.count + 1, inner.hyperparams['learning_rate']


def by_name(state):
  return {str(-i): x for i, x in enumerate(leaves(state))}


# From the old state, the new one and the metrics to the results of a step
RESULTS = {
  'typed': lambda old, new, logs: (logs, new),
  'list': lambda old, new, logs: (logs, leaves(new), logs),
  'one_tuple': lambda old, new, logs: (*logs, logs[0], *leaves(new), *logs),
  'reordered': lambda old, new, logs: (logs, by_name(new)),
  'split': lambda old, new, logs: (leaves(new)[:9], logs, leaves(new)[9:]),
  'also_the_old': lambda old, new, logs: (leaves(new), [logs, leaves(old)]),
  'dropped': lambda old, new, logs: logs,
}


@pytest.mark.parametrize('name', RESULTS)
def test_a_leaf_has_rows_in_the_state_and_none_as_a_metric(name):
  tx = EMULATED.wrap_optimizer(DENSE)
  state = jax.eval_shape(tx.init, PARAMS)

  @EMULATED.wrap_step
  def step(params, arrays, batch):
    old = jax.tree.structure(state).unflatten(arrays)
    _, new, _ = step_of(tx)(params, old, batch)
    return RESULTS[name](old, new, metrics_of(new))

  found = jax.eval_shape(step, PARAMS, leaves(state), BATCH)
  assert shapes(found) == shapes(RESULTS[name](state, state, (0, 0, 0)))


def test_a_step_reads_and_sets_flat_states_before_its_update():
  tx = EMULATED.wrap_optimizer(DENSE, flat=True)

  @jax.jit
  @EMULATED.wrap_step
  def step(params, state, idle, batch):
    state = tx.unflatten(state)
    logs = metrics_of(state), tx.unflatten(idle).steps.reshape(())
    state.method[1].hyperparams['learning_rate'] = jnp.float32(0.5)
    return *step_of(tx)(params, leaves(state), batch)[:2], idle, logs

  start = tx.init(PARAMS)
  *args, _ = step(PARAMS, start, start, BATCH)
  _, state, idle, logs = step(*args, BATCH)
  assert jax.tree.map(float, logs) == ((1, 2, 0.5), 0)
  assert shapes(state) == shapes(start)
  assert_close(idle, start)


def by_cond(is_good, new, old):
  return jax.lax.cond(is_good, lambda: new, lambda: old)


@pytest.mark.parametrize('choose', [optax.tree.where, by_cond])
def test_a_flat_state_is_rolled_back(choose):
  tx = EMULATED.wrap_optimizer(LOCAL, flat=True)

  @jax.jit
  @EMULATED.wrap_step
  def step(params, state, batch):
    is_good = jnp.isfinite(mean_error(params, batch))
    new = step_of(tx)(params, state, batch)[:2]
    params, state = choose(is_good, new, (params, state))
    return params, state, tx.unflatten(state).steps

  first = step(PARAMS, tx.init(PARAMS), BATCH)
  assert first[2].tolist() == 1
  assert np.ptp(tx.unflatten(first[1]).offsets['kernel'], axis=0).all()
  assert_close(step(*first[:2], jnp.array(BATCH).at[5].set(np.nan)), first)


@pytest.mark.sampled
@pytest.mark.parametrize('name', ['error_feedback', 'gossip', 'local_steps'])
def test_a_flat_state_trains_and_sends_as_a_typed_one(name):
  workers = on_mesh(model=2)
  method = getattr(dsgd, name)(optax.adam(0.1), axis_name=AXIS)
  replicated = jax.NamedSharding(workers.mesh, jax.P())

  def run(flat):
    tx = workers.wrap_optimizer(method, flat=flat)
    args = jax.device_put(PARAMS, replicated), tx.init(PARAMS)
    pinned = workers.shard_rows(replicated, args)
    step = jax.jit(workers.wrap_step(step_of(tx)), out_shardings=(*pinned, ()))
    for _ in range(3):
      *args, _ = jax.block_until_ready(step(*args, BATCH))
    assert isinstance(args[1], list) == flat
    assert not (flat and dsgd.verify(step, *args, BATCH).differences)
    report = dsgd.audit(step, *args, BATCH, axis_name=AXIS)
    if flat:
      with pytest.raises(ValueError, match='tx.unflatten'):
        dsgd.ledger.bytes_sent(args)
    state = tx.unflatten(args[1])
    sent = report.between, report.ledger, dsgd.ledger.bytes_sent(state)
    return tx.mean_model(*args), state, sent

  assert_close(run(True), run(False))


def test_a_flat_state_must_fit_one_result_of_init():
  tx = EMULATED.wrap_optimizer(MEAN, flat=True)
  state = jax.eval_shape(tx.init, PARAMS)
  with pytest.raises(ValueError, match='one result of init, got 0'):
    tx.unflatten(state[1:])
  with pytest.raises(ValueError, match='list of arrays, got dict'):
    tx.unflatten(tx.unflatten(state)._asdict())
  jax.eval_shape(tx.init, {'other': PARAMS['kernel']})
  with pytest.raises(ValueError, match='one result of init, got 2'):
    tx.unflatten(state)

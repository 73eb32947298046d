"""States of formats 4 and 5 get today's tree, however they were stored.

The old states are built by hand here. `tests/project/releases` has recorded ones.
"""

import pickle
from unittest import mock

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import serialization

import jax_dsgd as dsgd
from jax_dsgd import checkpoint
from jax_dsgd._internal.formats import stored_nodes
from jax_dsgd.transforms._gradients import bias

# The scalar gives the optimizer leaves of the same shape as the added ones.
PARAMS = {'kernel': jnp.ones((8, 4)), 'temperature': jnp.ones(())}
ADAM = optax.adam(0.1)


def old_sender(state, non_iid=False):
  """Returns the sender's state as release 0.8.0 had it."""
  return bias.BiasState(*state[:-1]) if non_iid else state.exchange


def old_step(state, non_iid=False):
  return state[0], (state[1][0], old_sender(state[1][1], non_iid))


def old_round(state):
  first, sender, *others = state.outer
  return state._replace(
    inner=(state.inner[0], optax.EmptyState()),
    outer=(first, old_sender(sender), *others),
  )


EXCHANGE = dsgd.error_feedback(ADAM, axis_name='workers')
# A method, and how release 0.8.0 had its state
METHODS = {
  'error_feedback': (EXCHANGE, old_step),
  'non_iid': (EXCHANGE, lambda x: old_step(x, non_iid=True)),
  'two_methods': (
    optax.chain(EXCHANGE, dsgd.sign_momentum(ADAM, axis_name='workers')),
    lambda x: (old_step(x[0], non_iid=True), x[1][:2]),
  ),
  'delay': (
    dsgd.error_feedback(ADAM, axis_name='workers', delay=1),
    lambda x: x._replace(
      norms=None, exchange=(x.exchange[0], old_sender(x.exchange[1]))
    ),
  ),
  'local_steps': (dsgd.local_steps(ADAM, axis_name='workers'), old_round),
}
FORMS = {
  'pickle': lambda x: pickle.loads(pickle.dumps(x)),
  'flax': lambda x: serialization.msgpack_restore(serialization.to_bytes(x)),
  'leaves': jax.tree.leaves,
}


def wrapped(name, count=4, **options):
  workers = dsgd.runtime.on_mesh(
    dsgd.runtime.make_mesh(workers=count), 'workers'
  )
  return workers.wrap_optimizer(METHODS[name][0], **options)


def with_anchor(state):
  """Up to format 5, the state of `wrap_optimizer` repeated the parameters."""
  anchor = jax.tree.map(lambda x: x * 0 - 1, state.offsets)
  return state._replace(method=state.method._replace(anchor=anchor))


def numbered(name):
  """Returns a state with another value in each leaf, as of 0.8.0 and after the upgrade."""
  like, tree = jax.tree.flatten(jax.eval_shape(wrapped(name).init, PARAMS))
  state = tree.unflatten(
    np.full(x.shape, i, x.dtype) for i, x in enumerate(like, 1)
  )
  old = state._replace(method=METHODS[name][1](state.method))
  if name == 'local_steps':
    old = with_anchor(old)
  kept = set(map(id, jax.tree.leaves(old)))
  assert not kept >= set(map(id, jax.tree.leaves(state)))
  return old, jax.tree.map(lambda x: x if id(x) in kept else 0 * x, state)


def restored(folder, state, like, version=4, **options):
  with checkpoint.Checkpoints(folder) as checkpoints:
    with mock.patch('jax_dsgd._internal.formats.stored.FORMAT', version):
      checkpoints.save(1, state)
    return checkpoints.restore(like, **options)


@pytest.mark.parametrize('form', FORMS)
@pytest.mark.parametrize('name', METHODS)
def test_an_old_state_is_upgraded_and_a_current_one_stays(name, form):
  old, new = numbered(name)
  like = jax.eval_shape(wrapped(name).init, PARAMS)
  current = jax.tree.map(lambda x: x + 1, new)
  for state, expected in ((old, new), (current, current)):
    upgraded = checkpoint.upgrade_state(FORMS[form](state), like=like)
    chex.assert_trees_all_equal(upgraded, expected, strict=True)


def test_an_upgrade_accepts_no_other_difference():
  old, new = numbered('error_feedback')
  stored = FORMS['flax'](old)
  del stored['steps']
  with pytest.raises(
    ValueError, match=r"'steps' must be \(4,\), .* got absent"
  ):
    checkpoint.upgrade_state(stored, like=new)
  with pytest.raises(ValueError, match='upgrade_state: leaf'):
    checkpoint.upgrade_state(jax.tree.leaves(old)[::-1], like=new)


@pytest.mark.parametrize('name', METHODS)
def test_an_old_state_is_told_of_the_upgrade(name):
  old, new = numbered(name)
  stored_nodes.require_current(new.method)
  with pytest.raises(ValueError, match='upgrade_state'):
    stored_nodes.require_current(old.method)
  tx = wrapped(name)
  jax.eval_shape(tx.init, PARAMS)
  with pytest.raises(ValueError, match='upgrade_state'):
    tx.unflatten(jax.tree.leaves(old))


@pytest.mark.parametrize('count', [2, 4])
@pytest.mark.parametrize('flat', [False, True])
def test_a_checkpoint_migrates_onto_the_mesh(flat, count, tmp_path):
  old, new = numbered('local_steps')
  like = wrapped('local_steps', count, flat=flat).init(PARAMS)
  if flat:
    old, new = map(jax.tree.leaves, (old, new))
  state = restored(tmp_path, (PARAMS, old), (PARAMS, like), resize=True)[1]
  expected = checkpoint.resize_workers(new, count)
  chex.assert_trees_all_close(*map(jax.tree.leaves, (state, expected)))
  assert jax.tree.structure(state) == jax.tree.structure(like)
  for x, y in zip(*map(jax.tree.leaves, (state, like)), strict=True):
    assert x.sharding.is_equivalent_to(y.sharding, x.ndim)


@pytest.mark.parametrize('form', [*FORMS, 'checkpoint'])
def test_a_state_of_format_5_loses_its_anchor_and_takes_its_dtype(
  form, tmp_path
):
  method = dsgd.local_steps(
    ADAM, axis_name='workers', outer='muon', state_dtype='bfloat16'
  )
  like = dsgd.runtime.emulate(4).wrap_optimizer(method).init(PARAMS)
  arrays, tree = jax.tree.flatten(like)
  new = tree.unflatten(jnp.full_like(x, i) for i, x in enumerate(arrays))
  (slow, inner), (first, sender, *others) = new.method.inner, new.method.outer
  slow, dual = optax.tree.cast((slow, sender.dual), 'float32')
  outer = first, sender._replace(dual=dual), *others
  old = new._replace(
    method=new.method._replace(inner=(slow, inner), outer=outer)
  )
  if form == 'checkpoint':
    state = restored(tmp_path, with_anchor(old), like, version=5)
  else:
    state = checkpoint.upgrade_state(FORMS[form](with_anchor(old)), like=like)
  chex.assert_trees_all_equal(state, new, strict=False)
  chex.assert_trees_all_equal_dtypes(state, new)


@pytest.mark.flax
@pytest.mark.parametrize('as_dicts', [False, True])
def test_the_checkpoint_of_an_nnx_optimizer_loses_its_anchor(
  as_dicts, tmp_path
):
  from flax import nnx

  view = nnx.state if as_dicts else lambda x: x
  model = nnx.Linear(8, 4, rngs=nnx.Rngs(0))
  like = view(nnx.Optimizer(model, wrapped('local_steps'), wrt=nnx.Param))
  new, old = (jax.tree.map(lambda x: x + 1, nnx.state(like)) for _ in range(2))
  old['opt_state']['method']['anchor'] = jax.tree.map(
    jnp.negative, old['opt_state']['offsets']
  )
  state = nnx.state(restored(tmp_path, old, like, version=5))
  chex.assert_trees_all_equal(*map(jax.tree.leaves, (state, new)))


def test_one_worker_gets_the_anchor_that_several_do_not_store(tmp_path):
  params = optax.tree.scale(3.0, PARAMS)
  several, alone = (wrapped('local_steps', x).init(PARAMS) for x in (4, 1))
  several = several._replace(
    offsets=jax.tree.map(lambda x: x + 1, several.offsets)
  )
  args = (params, several), (PARAMS, alone)
  model, state = restored(tmp_path / 'down', *args, version=6, resize=True)
  assert (model['kernel'] == 4).all() and (state.anchor['kernel'] == 3).all()
  args = (model, state), (PARAMS, several)
  model, state = restored(tmp_path / 'up', *args, version=6, resize=True)
  assert (model['kernel'] == 4).all() and state.anchor is None


def test_a_checkpoint_may_lack_nothing_else(tmp_path):
  old, new = numbered('error_feedback')
  with pytest.raises(
    ValueError, match="'method/1/1/bytes_sent' must be .* got absent"
  ):
    restored(tmp_path / 'later', old, new, version=6)
  with pytest.raises(ValueError, match="'steps' must be .* got absent"):
    restored(tmp_path / 'less', old._replace(steps=None), new)


@pytest.mark.flax
@pytest.mark.parametrize('as_dicts', [False, True])
def test_the_checkpoint_of_an_nnx_optimizer_migrates(as_dicts, tmp_path):
  from flax import nnx

  view = nnx.state if as_dicts else lambda x: x
  model = nnx.Linear(8, 4, rngs=nnx.Rngs(0))
  like = view(nnx.Optimizer(model, wrapped('error_feedback'), wrt=nnx.Param))
  old = jax.tree.map(lambda x: x + 1, nnx.state(like))
  del old['opt_state']['method'][2]
  packed = old['opt_state']['method'][1]
  packed[1] = packed[1]['exchange']
  state = nnx.state(restored(tmp_path, old, like))
  packed = state['opt_state']['method'][1]
  assert not np.any(jax.tree.leaves(packed[1]['dual'])[0])
  packed[1] = packed[1]['exchange']
  norms = state['opt_state']['method'].pop(2)
  np.testing.assert_array_equal(jax.tree.leaves(norms), np.zeros((2, 4)))
  chex.assert_trees_all_equal(*map(jax.tree.leaves, (state, old)))


def test_elastic_steps_resumes_a_list_of_format_4(tmp_path):
  tx, as_of_release = METHODS['error_feedback']
  state = jax.tree.map(np.ones_like, tx.init(PARAMS))
  row = jax.tree.map(lambda x: x[None], as_of_release(state))
  restored(tmp_path, jax.tree.leaves(row), jax.tree.leaves(row))

  def build(workers):
    rows = workers.init(tx, workers.replicate(PARAMS))
    return rows, lambda _, rows: (rows, None)

  steps = dsgd.processes.elastic_steps(build, 2, directory=str(tmp_path))
  ((_, (inner, _, norms), _),) = steps
  assert np.all(inner[0].mu['kernel'] == 1) and not np.any(norms)

"""What a program with one `jit` saves resumes on fewer or more workers, with its mean model."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx, serialization

import jax_dsgd as dsgd
from jax_dsgd._internal import leaves
from jax_dsgd.checkpoint import Checkpoints, resize_workers
from tests.laws import programs
from tests.laws.programs import assert_close, mean_model, method

STEPS = 11  # inside the second round, and between two refreshes of gossip


@functools.cache
def wrapped(name, count, model=1, **options):
  return programs.on_mesh(count, model=model).wrap_optimizer(
    method(name), **options
  )


def new(*args, **options):
  return programs.create(wrapped(*args, **options))


@functools.cache
def trained(*args, **options):
  return programs.train(new(*args, **options), STEPS)


def resumed(folder, saved, like):
  with Checkpoints(folder) as checkpoints:
    if not checkpoints.latest_step():
      checkpoints.save(1, saved)
    return checkpoints.restore(like, resize=True)


def assert_continues(state, old):
  before = mean_model(old)
  assert_close(mean_model(state), before, 1e-6)
  # A whole round, since the loss of local steps jumps at each outer step.
  state = programs.train(state, 8)
  assert state.step == int(old.step) + 8
  losses = [
    programs.loss(x, programs.BATCH) for x in (mean_model(state), before)
  ]
  assert losses[0] < losses[1]


@pytest.mark.parametrize('count', [2, 8])
@pytest.mark.parametrize('name', programs.METHODS)
def test_parameters_and_state_resume_together(name, count, tmp_path):
  old, like = trained(name, 4), new(name, count)
  state = resumed(tmp_path, old, like)
  assert_close(state.params, old.params)
  assert_close(mean_model(state), mean_model(old), 1e-6)
  assert_close(
    *(
      dsgd.runtime.average(leaves.communicated(jax.device_get(x.opt_state)))
      for x in (state, old)
    ),
    1e-6,
    rtol=1e-6,  # A mean of sums of squares near 200 is off by its last bit.
  )
  stored = serialization.to_bytes(old)
  assert_close(
    resize_workers(serialization.from_bytes(like, stored), count), state, 1e-6
  )
  as_dicts = resize_workers(serialization.msgpack_restore(stored), count)
  assert_close(serialization.from_state_dict(like, as_dicts), state, 1e-6)


def test_the_program_that_resizes_is_never_loaded_from_the_cache(
  tmp_path, caplog
):
  """Loaded, its collectives now and then deadlock on CPUs."""
  old, like = trained('local_steps', 4), new('local_steps', 2)
  with jax.log_compiles():
    for _ in range(2):
      resumed(tmp_path, old, like)
  lines = [x for x in caplog.messages if 'resized_rows' in x]
  assert lines and not any('cache hit' in x for x in lines)


def test_training_continues_inside_a_round(tmp_path):
  old = trained('local_steps', 4)
  assert_continues(resumed(tmp_path, old, new('local_steps', 2)), old)


@pytest.mark.slow
@pytest.mark.parametrize(
  'name', programs.METHODS, ids=range(6)
)  # Too slow for CI
def test_training_continues_on_two_one_and_eight_workers(name, tmp_path):
  old = trained(name, 4)
  assert_continues(resumed(tmp_path / 'a', old, new(name, 2)), old)
  alone = resumed(tmp_path / 'a', old, new(name, 1))
  assert_continues(alone, old)
  alone = programs.train(alone, 2)
  assert_continues(resumed(tmp_path / 'b', alone, new(name, 8)), alone)


def test_one_worker_gets_the_mean_model_or_an_error(tmp_path):
  old, like = trained('local_steps', 4), new('local_steps', 1)
  assert np.abs(mean_model(old)['w'] - old.params['w']).max() > 0.01
  alone = resumed(tmp_path / 'a', old, like)
  assert_close(alone.params, mean_model(old), 1e-6)
  again = resumed(tmp_path / 'b', alone, new('local_steps', 4))
  assert_close(mean_model(again), alone.params)
  with pytest.raises(ValueError, match='one copy of the parameters'):
    resumed(tmp_path / 'c', (old, old.params), (like, like.params))
  with pytest.raises(ValueError, match='has no offsets'):
    resize_workers(alone, 4)


@pytest.mark.parametrize('count', [2, 4])
def test_leaves_without_a_place_join_the_new_mesh(count, tmp_path):
  old = trained('gossip', 4), jax.random.key(1)
  like = new('gossip', count), jax.random.key(0)
  state, key = resumed(
    tmp_path, old, like if count == 4 else jax.eval_shape(lambda: like)
  )
  jax.jit(lambda *x: x)(state, key, like)
  assert key == old[1]


@pytest.mark.slow
def test_workers_keep_their_number_of_shards(tmp_path):
  old = trained('local_steps', 4, 2)
  assert_continues(resumed(tmp_path, old, new('local_steps', 2, 2)), old)
  with pytest.raises(ValueError, match='as in the state to restore'):
    resumed(tmp_path, old, new('local_steps', 2, 4))


def test_explicit_axes(tmp_path):
  old = trained('gossip', 4)
  mesh = jax.make_mesh((2,), ('data',))
  with jax.set_mesh(mesh):
    tx = dsgd.runtime.on_mesh(mesh, 'data').wrap_optimizer(method('gossip'))
    found = mean_model(
      resumed(tmp_path, jax.device_get(old), programs.create(tx))
    )
  assert_close(found, mean_model(old), 1e-6)


def test_a_flat_state_is_resized_as_its_tree(tmp_path):
  old = trained('error_feedback', 4)
  flat = old.replace(opt_state=jax.tree.leaves(old.opt_state))
  expected = jax.tree.leaves(resize_workers(old, 2))
  like = new('error_feedback', 2, flat=True)
  for state in (resumed(tmp_path, flat, like), resize_workers(flat, 2)):
    assert_close(jax.tree.leaves(state), expected, 1e-6)


@pytest.mark.slow
@pytest.mark.parametrize('count', [1, 2])
def test_objects_of_nnx(count, tmp_path):
  old = programs.create_nnx(wrapped('gossip', 4))
  programs.train_nnx(*old, 3)
  objects = programs.create_nnx(wrapped('gossip', count))
  nnx.update(objects, resumed(tmp_path, nnx.state(old), nnx.state(objects)))
  assert_close(
    *(y.tx.mean_model(nnx.state(x), y.opt_state) for x, y in (old, objects)),
    1e-6,
  )
  (owner,) = leaves.fields(objects[1].opt_state, 'row_owner')
  assert not owner[...].any()
  programs.train_nnx(*objects, 1)


def test_rows_beside_replicated_parameters(tmp_path):
  def state(count, size=4):
    rows = programs.on_mesh(count).replicate(
      method('compression').init(jnp.ones(4))
    )
    return jnp.arange(size), rows

  assert_close(resumed(tmp_path, state(4), state(2)), state(2))
  with pytest.raises(ValueError, match=r"leaf '0' must be int32\[3\]"):
    resumed(tmp_path, state(4), state(2, 3))

"""The memory that the five methods add, in float32 and in bfloat16."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from jax_dsgd import checkpoint, runtime, transforms
from jax_dsgd._internal import sketches
from tests.laws import sites_test
from tests.laws.methods_test import METHODS, PARAMS, noisy, trained
from tests.runtime import wrapped_step_test as steps

ADAMW = optax.adamw(0.01)
NARROW = {'state_dtype': 'bfloat16'}


@pytest.mark.sampled
@pytest.mark.parametrize(
  ('name', 'options', 'own', 'wrapped'),
  [
    ('error_feedback', {}, 2, 2),
    ('error_feedback', {'non_iid': False}, 1, 1),
    ('error_feedback', NARROW, 1, 1),
    ('error_feedback', {'delay': 1}, 3, 4),
    ('sign_momentum', {}, 0, 0),
    ('gossip', {}, 3, 4),
    ('compression', {}, 2, 2),
    ('compression', {'state_dtype': jnp.bfloat16}, 1, 1),
    ('local_steps', {}, 4, 4),
    ('local_steps', NARROW, 2.5, 2.5),
    ('local_steps', {'outer': 'muon'}, 6, 6),
    ('local_steps', {'outer': 'muon', **NARROW}, 3.5, 3.5),
  ],
)
def test_a_method_keeps_the_copies_that_the_manual_lists(
  name, options, own, wrapped
):
  params = {'kernel': jax.ShapeDtypeStruct((1024, 1024), 'float32')}

  def copies(tx, workers):
    state = jax.tree.leaves(jax.eval_shape(tx.init, params))
    return sum(x.size * x.dtype.itemsize for x in state) / workers / 2**22 - 2

  tx = METHODS[name](ADAMW, **options)
  assert copies(tx, 1) == pytest.approx(own, abs=0.01)
  assert copies(runtime.emulate(4).wrap_optimizer(tx), 4) == pytest.approx(
    wrapped, abs=0.01
  )


@pytest.mark.slow
@pytest.mark.parametrize(
  ('name', 'optimizer', 'options'),
  [
    ('compression', ADAMW, {}),
    ('error_feedback', ADAMW, {'delay': 1, 'non_iid': True}),
    ('local_steps', transforms.muon_adamw(0.05), {'non_iid': True}),
  ],
  ids=['compression', 'error_feedback', 'local_steps'],
)
def test_states_in_bfloat16_train_as_well(name, optimizer, options):
  def error(**dtype):
    tx = METHODS[name](optimizer, **options, **dtype)
    params, _ = trained(tx, noisy, PARAMS, 4, 400)
    assert params['kernel'].dtype == jnp.float32
    return float(jnp.mean((params['kernel'] - 1) ** 2))

  wide, narrow = error(), error(**NARROW)
  assert (
    narrow != wide and narrow == pytest.approx(wide, rel=0.05) and wide < 0.5
  )


@pytest.mark.parametrize('dtype', ['float16', 'int8', True])
def test_a_dtype_that_would_lose_the_residual_is_refused(dtype):
  with pytest.raises(
    ValueError, match=r'error_feedback: state_dtype must be .*bfloat16'
  ):
    METHODS['error_feedback'](ADAMW, state_dtype=dtype)


@pytest.mark.slow
@pytest.mark.parametrize('name', ['error_feedback', 'local_steps'])
def test_states_in_bfloat16_are_sharded_and_resume_exactly(name, tmp_path):
  period = {'period': 2} if name == 'local_steps' else {}
  method = METHODS[name](ADAMW, **period, **NARROW)
  step, *state = steps.wrapped(steps.on_mesh(fsdp=2), method)

  def run(state):
    for _ in range(3):
      state = jax.block_until_ready(step(*state, steps.BATCH))[:2]
    return state

  state = run(state)
  assert any(
    x.dtype == jnp.bfloat16 and x.any() for x in jax.tree.leaves(state)
  )
  with checkpoint.Checkpoints(tmp_path) as checkpoints:
    checkpoints.save(3, state)
  with checkpoint.Checkpoints(tmp_path) as checkpoints:
    restored = checkpoints.restore(state)
  jax.tree.map(np.testing.assert_array_equal, run(restored), run(state))


@pytest.mark.slow
@pytest.mark.parametrize('name', ['error_feedback', 'local_steps'])
def test_states_in_bfloat16_give_the_emulated_numbers_across_sites(name):
  job = sites_test.job_of(METHODS[name](ADAMW, **NARROW))
  expected, _ = sites_test.emulated(job)
  params = sites_test.rows_across_sites(job)['params']
  assert np.linalg.norm(expected - job.params[None]) > 1e-3
  assert np.linalg.norm(params - expected) <= 1e-3 * np.linalg.norm(expected)


def test_random_rounding_keeps_increments_that_bfloat16_would_drop():
  def add(i, x):
    return sketches.rounded_at_random(x.astype('float32') + 1e-3, x.dtype, i)

  start = jnp.linspace(1, 2, 128, dtype='bfloat16', endpoint=False)
  moved = jax.lax.fori_loop(0, 500, add, start).astype('float32') - start
  assert moved.mean() == pytest.approx(0.5, rel=0.05)


@pytest.mark.slow
@pytest.mark.parametrize('name', ['error_feedback', 'local_steps'])
def test_a_dual_variable_in_bfloat16_keeps_the_optimum_of_a_long_run(name):
  minima, sizes = np.random.default_rng(0).normal(size=(2, 8, 32, 32))
  sizes = np.exp(0.7 * sizes)
  optimum = (sizes * minima).sum(0) / sizes.sum(0)
  tx = METHODS[name](optax.adam(0.003), **NARROW)

  def train(minimum, size, key):
    def step(carry, key):
      x, state = carry
      noise = jax.random.normal(key, x.shape)
      updates, state = tx.update(size * (x - minimum) + noise, state, x)
      return (x + updates, state), x

    x = jnp.zeros((32, 32))
    _, path = jax.lax.scan(step, (x, tx.init(x)), jax.random.split(key, 8000))
    return path[-2000:].mean(0)

  keys = jax.random.split(jax.random.key(0), 8)
  models = jax.jit(jax.vmap(train, axis_name='workers'))(minima, sizes, keys)
  # Without a dual variable, the distance is 0.18.
  assert np.sqrt(np.mean((models.mean(0) - optimum) ** 2)) < 0.03

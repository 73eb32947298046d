"""Means that are sent in half precision."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from jax_dsgd import algorithms, ledger, runtime, transforms

AXIS = 'workers'
WORKERS = 8


@pytest.fixture(scope='module')
def updates():
  values = jax.random.normal(jax.random.key(0), (WORKERS, 1000))
  return {'kernel': values, 'steps': jnp.ones((WORKERS, 3), jnp.int32)}


@pytest.fixture(params=['emulated', 'mesh'])
def workers(request):
  if request.param == 'emulated':
    return runtime.emulate(WORKERS)
  return runtime.on_mesh(runtime.make_mesh(workers=WORKERS), AXIS)


@pytest.mark.sampled
@pytest.mark.parametrize(
  ('dtype', 'precision'), [('bfloat16', 2**-9), ('float16', 2**-12)]
)
@pytest.mark.parametrize('weights', [None, np.arange(WORKERS)])
def test_a_mean_in_half_precision_sends_half_and_rounds_the_sum(
  workers, weights, dtype, precision, updates
):
  tx = transforms.mean_over(AXIS, weights=weights, dtype=dtype)
  state = workers.spmd(tx.init)(updates)
  mean, state = workers.spmd(tx.update)(updates, state)
  assert mean['kernel'].dtype == jnp.float32
  assert mean['steps'].tolist() == updates['steps'].tolist()

  # All workers hold the same mean. Each term and each partial sum may be off by
  # the precision.
  kernel = np.asarray(updates['kernel'], np.float64)
  assert (mean['kernel'] == mean['kernel'][:1]).all()
  error = mean['kernel'][0] - np.average(kernel, axis=0, weights=weights)
  bound = np.average(np.abs(kernel), axis=0, weights=weights) * WORKERS
  assert (np.abs(error) <= precision * bound).all()
  assert np.abs(error).max() > precision / 10

  # Weights are sent as float32.
  weight_bytes = 0 if weights is None else 4
  assert set(ledger.bytes_sent(state)) == {2 * 1000 + weight_bytes}


def test_a_mean_in_float16_does_not_overflow(workers):
  rows = jnp.full((WORKERS, 2), 60_000.0)
  tx = transforms.mean_over(AXIS, dtype='float16')
  mean, _ = workers.spmd(tx.update)(rows, workers.spmd(tx.init)(rows))
  np.testing.assert_allclose(mean, rows, rtol=1e-3)


def test_a_mean_in_another_dtype_is_refused():
  with pytest.raises(ValueError, match="mean_over: dtype must be .*'int8'"):
    transforms.mean_over(AXIS, dtype='int8')


def test_diloco_takes_a_mean(updates):
  workers = runtime.emulate(WORKERS)
  tx = algorithms.diloco(
    optax.sgd(0.1),
    2,
    axis_name=AXIS,
    mean=transforms.mean_over(AXIS, dtype='bfloat16'),
  )
  params = workers.replicate({'kernel': jnp.zeros(1000)})
  gradients = {'kernel': updates['kernel']}
  state = workers.spmd(tx.init)(params)
  for _ in range(2):
    _, state = workers.spmd(tx.update)(gradients, state, params)
  assert set(ledger.bytes_sent(state)) == {2 * 1000}

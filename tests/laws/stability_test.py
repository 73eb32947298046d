"""Wherever dense training converges, the five methods converge; and at a rate of 0 they rest."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from jax_dsgd import compressors, runtime
from jax_dsgd.testing import _problem, _stability
from tests.laws import methods_test
from tests.laws.methods_test import AXIS, METHODS, noisy, trained, trainer

pytestmark = pytest.mark.slow
OPTIMIZERS = _stability.OPTIMIZERS
HEAVY_BALL = OPTIMIZERS['heavy ball']
SIGNS, TOP_K = compressors.scaled_sign(), compressors.block_top_k(0.02)
NON_IID = {'non_iid': True}
# The method, its options, the workers, and the optimizer. 'pairs' are four workers of two devices.
CASES = [
  *(
    (name, {}, 8, optimizer)
    for name in METHODS
    for optimizer in OPTIMIZERS
    if (name, optimizer) != ('sign_momentum', 'no momentum')  # It warns.
  ),
  *((name, {}, x, 'heavy ball') for name in METHODS for x in (32, 'pairs')),
  *((x, NON_IID, 8, 'heavy ball') for x in methods_test.NON_IID),
  ('error_feedback', {'delay': 1}, 8, 'heavy ball'),
  ('error_feedback', {'delay': 1}, 8, 'Nesterov'),
  ('sign_momentum', {'delay': 1}, 8, 'heavy ball'),
  *(('local_steps', {'period': x}, 8, 'heavy ball') for x in (2, 3, 4, 6)),
]


def problem(name, options, workers, optimizer):
  if workers == 'pairs':
    types = (jax.sharding.AxisType.Auto,) * 2
    mesh = jax.make_mesh((4, 2), (AXIS, 'model'), axis_types=types)
    workers = runtime.on_mesh(mesh, AXIS)
  else:
    workers = runtime.emulate(workers)
  return workers.count, _stability.LeastSquares(
    lambda x, _: METHODS[name](x, **options), optimizer, workers
  )


@pytest.mark.parametrize(
  ('name', 'options', 'workers', 'optimizer'),
  CASES,
  ids=['-'.join([x, *map(str, [*y, *y.values(), *z])]) for x, y, *z in CASES],
)
def test_a_method_is_stable_and_comes_to_rest(
  name, options, workers, optimizer
):
  count, least_squares = problem(name, options, workers, OPTIMIZERS[optimizer])
  # The vote has no residual, and misses 0.4: the manual gives its margins.
  share = 0.2 if (name, optimizer) == ('sign_momentum', 'heavy ball') else 0.4
  rate = share * _stability.dense_rate(OPTIMIZERS[optimizer], count)
  assert least_squares.is_stable(rate)
  if workers == 8 and not options:  # A lower rate can be worse.
    assert least_squares.is_stable(rate / 3)
  # Without a momentum `compression` rotates nothing, so large entries take longer to arrive.
  wait = 800 if (name, optimizer) == ('compression', 'no momentum') else 240
  assert least_squares.motion_at_rest(rate / 10, wait) < 1e-3


@pytest.mark.parametrize(
  ('name', 'options'), [*((x, {}) for x in METHODS), ('gossip', NON_IID)]
)
def test_adam_comes_to_rest_although_rare_entries_lag(name, options):
  rng = np.random.default_rng(0)
  is_used = rng.random((50, 8, 4096)) < np.exp(-4 * rng.random(4096))
  gradients = np.float32(is_used * rng.normal(0.5, 1, is_used.shape))

  def gradient(params, worker, step):
    return jnp.asarray(gradients)[step % 50, worker]

  tx = METHODS[name](optax.adam(lambda step: 0.01 * (step < 200)), **options)
  rows = runtime.emulate(8).replicate(
    (jnp.zeros(4096), tx.init(jnp.zeros(4096)))
  )
  train = trainer(tx, gradient, runtime.emulate(8))
  late = train(rows, 0, 800)
  motion = train(late, 800, 1001)[0] - late[0]
  assert np.linalg.norm(motion) < 1e-3 * np.linalg.norm(late[0])


@pytest.mark.parametrize(
  ('name', 'options', 'share', 'warning'),
  [
    ('error_feedback', {'compressor': SIGNS}, 0.1, 'late.*a tenth'),
    ('compression', {'compressor': SIGNS}, 0.1, 'late.*a tenth'),
    ('compression', {'compressor': TOP_K}, 0.1, 'late.*a tenth'),
    ('compression', {'fraction': 0.007}, 0.4, 'fraction=0.007.*at 0.4'),
  ],
)
def test_a_warning_of_divergence_is_true(name, options, share, warning):
  _, least_squares = problem(name, options, 8, HEAVY_BALL)
  rate = share * _stability.dense_rate(HEAVY_BALL, 8)
  with pytest.warns(UserWarning, match=warning):
    assert not least_squares.is_stable(rate)


@pytest.mark.parametrize('name', ['error_feedback', 'compression'])
def test_its_remedy_is_stable(name):
  options = {'compressor': compressors.scaled_blocks(4)}
  _, least_squares = problem(name, options, 8, HEAVY_BALL)
  assert least_squares.is_stable(0.4 * _stability.dense_rate(HEAVY_BALL, 8))


@pytest.mark.parametrize('name', METHODS)
def test_a_leaf_without_a_gradient_gets_no_noise_from_its_pool(name):
  def gradient(params, worker, step):
    return noisy(params, worker, step) | {'fixed': jnp.zeros(5)}

  start = {'fixed': jnp.full(5, 1e-6), 'trained': jnp.zeros(100)}
  params, _ = trained(METHODS[name](HEAVY_BALL(0.01)), gradient, start, 4, 64)
  np.testing.assert_array_equal(params['fixed'][0], start['fixed'])
  assert params['trained'].mean() > 0.5


ROTATING = {x: METHODS[x] for x in METHODS if x != 'sign_momentum'}
ROTATING['compression+compressor'] = functools.partial(
  METHODS['compression'], compressor=compressors.top_k(0.25)
)


@pytest.mark.parametrize('name', ROTATING)
def test_awkward_leaves_of_sgd_take_the_same_steps_on_a_mesh(name):
  start = {
    'scalar': jnp.zeros(()),
    'empty': jnp.zeros((0, 3)),
    'kernel': jnp.zeros((3, 7)),
  }
  tx = ROTATING[name](HEAVY_BALL(0.02))
  mesh = _problem.on_mesh(3)
  found, expected = (
    trainer(tx, noisy, x)(x.replicate((start, tx.init(start))), 0, 16)[0]
    for x in (mesh, runtime.emulate(3))
  )
  assert found['kernel'].mean() > 0.3
  np.testing.assert_allclose(found['kernel'], expected['kernel'], atol=1e-4)


@pytest.mark.parametrize('count', [8, 32])
def test_gossip_comes_to_rest_where_few_entries_of_a_block_move(count):
  def gradient(params, worker, step):
    return noisy(params, worker, step) * (np.arange(1024) % 10 == 0)

  tx = METHODS['gossip'](optax.adam(lambda step: 0.01 * (step < 200)))
  params, _ = trained(tx, gradient, jnp.zeros(1024), count, 500)
  assert np.ptp(params, axis=0).max() < 1e-4 * params.max()

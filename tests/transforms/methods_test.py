"""The six methods follow the recurrences of their docstrings, step by step."""

import jax
import numpy as np
import optax
import pytest

import jax_dsgd as dsgd
from jax_dsgd.transforms._methods import recipe
from tests.laws.methods_test import METHODS
from tests.transforms import methods_reference as reference
from tests.transforms.methods_reference import B2, DECAY, EPS, RATE, each, rms

OPTIMIZERS = {
  'adamw': optax.adamw(RATE, b2=B2, eps=EPS, weight_decay=DECAY),
  'muon': optax.contrib.muon(RATE, adam_b2=B2, eps=EPS, weight_decay=DECAY),
  'sgd': optax.chain(
    optax.trace(0.9),
    optax.add_decayed_weights(DECAY),
    optax.scale_by_learning_rate(RATE),
  ),
}
CLIPPED = {
  f'{name}+clip': optax.chain(
    optax.clip_by_global_norm(reference.MAX_NORM), OPTIMIZERS[name]
  )
  for name in ('adamw', 'sgd')
}
# The method, its options, and the number of workers
VARIANTS = {
  'quantized_all_reduce': ('quantized_all_reduce', {}, 3),
  'quantized_all_reduce+8_bits': ('quantized_all_reduce', {'bits': 8}, 3),
  'quantized_all_reduce+8_workers': ('quantized_all_reduce', {}, 8),
  'error_feedback': ('error_feedback', {}, 4),
  'error_feedback+non_iid': ('error_feedback', {'non_iid': True}, 4),
  'error_feedback+no_dual': ('error_feedback', {'non_iid': False}, 4),
  'error_feedback+delay': ('error_feedback', {'delay': 1}, 4),
  'compression': ('compression', {}, 3),
  'compression+non_iid': ('compression', {'non_iid': True}, 3),
  'sign_momentum': ('sign_momentum', {}, 4),
  'sign_momentum+delay': ('sign_momentum', {'delay': 1}, 3),
  'gossip': ('gossip', {}, 5),
  'gossip+non_iid': ('gossip', {'non_iid': True}, 4),
  'local_steps': ('local_steps', {}, 8),
  'local_steps+non_iid': ('local_steps', {'non_iid': True}, 4),
  'local_steps+period': ('local_steps', {'period': 36}, 4),
  'local_steps+short': ('local_steps', {'period': 2}, 4),
}


def problem(kernel, workers, steps, seed, is_sparse):
  """The first models, the curvatures, and the minimum of each step's batch on each worker."""
  rng = np.random.default_rng(seed)
  shapes = {'bias': (32,), 'kernel': kernel}

  def normal(*leading):
    return each(lambda x: rng.normal(size=(*leading, *x)).astype('f4'), shapes)

  start = each(lambda x: np.stack([x / 8] * workers), normal())
  minima = each(
    lambda *x: sum(x), normal(), normal(workers), normal(steps, workers)
  )
  curvatures = each(lambda x: np.ones(x, 'f4'), shapes)
  if is_sparse:
    # The kernel is sparse, and the bias not quite. Large weights allow a round's gain.
    curvatures = each(lambda x: x / 8, curvatures)
    curvatures['kernel'][0] = curvatures['bias'][:8] = 64
    start = each(lambda x: 16 * x, start)
  return start, curvatures, minima


def expected_run(name, optimizer, options, workers, is_sparse):
  """A problem on which no rounding error changes a sign, and its models after each step."""
  steps = 3 * options.get('period', 8) if name == 'local_steps' else 12
  if options.get('non_iid'):  # The gates open in the second window.
    steps = 40 if name == 'local_steps' else 28
  kernel = (8, 12)
  if name == 'compression' and optimizer != 'sgd':
    kernel = (16, 256)
  if name == 'quantized_all_reduce':
    # Each of three owners has several blocks, and the last one has padding.
    kernel, steps = (17, 35) if workers == 3 else kernel, 5
  for seed in range(300):
    start, curvatures, minima = problem(kernel, workers, steps, seed, is_sparse)
    method = reference.METHODS[name](
      each(np.float64, start), optimizer, **options
    )
    models = []
    for t in range(steps):
      method.step(
        {k: curvatures[k] * (x - minima[k][t]) for k, x in method.x.items()}
      )
      models.append(method.x)
    if method.margin > 2e-5:
      if options.get('non_iid'):
        assert rms(method.duals['kernel'].h) > 0.01
      return start, curvatures, minima, each(lambda *x: np.stack(x), *models)
  raise AssertionError('every problem has a close decision')


@pytest.mark.sampled
@pytest.mark.parametrize(
  ('variant', 'optimizer'),
  [
    (variant, optimizer)
    for variant in VARIANTS
    for optimizer in OPTIMIZERS
    # The length of SGD's vote is an estimate from random sums.
    if optimizer != 'sgd' or not variant.startswith('sign_momentum')
  ],
)
def test_a_method_follows_its_recurrence(variant, optimizer):
  check_recurrence(variant, optimizer)


@pytest.mark.parametrize('name', ['quantized_all_reduce', 'local_steps'])
def test_the_other_recommended_methods_do_so_in_the_quick_tier(name):
  check_recurrence(name, 'adamw')


@pytest.mark.slow
@pytest.mark.parametrize(
  ('name', 'optimizer'),
  [
    ('error_feedback', 'adamw+clip'),
    ('error_feedback', 'sgd+clip'),
    ('compression', 'adamw+clip'),
    ('sign_momentum', 'adamw+clip'),
    ('gossip', 'adamw+clip'),
    ('local_steps', 'adamw+clip'),
  ],
)
def test_a_method_clips_by_the_shared_norm(name, optimizer):
  check_recurrence(name, optimizer)


@pytest.mark.slow
@pytest.mark.parametrize('name', ['error_feedback', 'local_steps'])
def test_the_gain_follows_its_recurrence_on_sparse_gradients(name):
  check_recurrence(name, 'adamw', is_sparse=True)


def test_every_method_has_a_reference():
  assert set(METHODS) == set(reference.METHODS) <= set(VARIANTS)


def check_recurrence(variant, optimizer, is_sparse=False):
  name, options, workers = VARIANTS[variant]
  start, curvatures, minima, expected = expected_run(
    name, optimizer, options, workers, is_sparse
  )
  with recipe.varied(least_vote_gain_size=0):
    tx = getattr(dsgd, name)(
      (OPTIMIZERS | CLIPPED)[optimizer], axis_name='workers', **options
    )

  def step(carry, minimum):
    x, state = carry
    grads = optax.tree.mul(curvatures, optax.tree.sub(x, minimum))
    updates, state = tx.update(grads, state, x)
    x = optax.apply_updates(x, updates)
    return (x, state), x

  def train(x, minima):
    return jax.lax.scan(step, (x, tx.init(x)), minima)[1]

  train = jax.vmap(train, (0, 1), 1, axis_name='workers')
  for key, models in jax.jit(train)(start, minima).items():
    np.testing.assert_allclose(
      models, expected[key], rtol=0, atol=2e-4 * RATE, err_msg=key
    )

"""The five methods around any optimizer, with the dense optimizer as the referee."""

import functools
import pathlib
import re

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from jax_dsgd import compressors, transforms
from tests.laws import optimizers
from tests.laws.methods_test import (
  AXIS,
  METHODS,
  NON_IID,
  SHARED_MODEL,
  dense,
  noisy,
  trained,
)
from tests.laws.optimizers import ADAMW, INERT, MUON, SGD

OPTIMIZERS = optimizers.OF_OPTAX | optimizers.CHAINS
WORKERS, STEPS = 8, 320
_RNG = np.random.default_rng(0)
START = {
  'kernel': np.float32(_RNG.uniform(1, 1.5, (8, 6))),
  'bias': np.float32(_RNG.uniform(1, 1.5, 6)),
}
SLOPE = jax.tree.map(lambda x: np.float32(_RNG.normal(size=x.shape)), START)
NOISE = jax.tree.map(
  lambda x: np.float32(_RNG.normal(size=(WORKERS, STEPS, *x.shape))), START
)
IS_USED = {'kernel': np.arange(8)[:, None] < 6, 'bias': True}
# The learning rate starts at 0, and stays there while an outer momentum runs out.
FACTORS = np.float32(np.interp(range(STEPS), (0, 40, 120, 160), (0, 1, 1, 0)))

# The words of each refusal, by its row in the manual
REFUSALS = {
  'sets': 'sets the parameters',
  'coupled': 'the gain makes it stronger',
  'unknown': 'not understood',
  'inseparable': 'cannot be separated',
  'momentum': 'has no momentum',
}
SETS = {
  *'cocob madgrad mechanic nonnegative sam'.split(),
  *(x for x in OPTIMIZERS if x.startswith('schedule_free')),
}
ADAPTIVE = set('dadapt_adamw dog dowg lamb prodigy'.split())
INSEPARABLE = {
  *'guarded_l1 lars lbfgs_fixed_rate sgd_l2'.split(),
  *'adamw_ema adamw_trace guarded_ema'.split(),
}
WITHOUT_MOMENTUM = {
  *'acprop adadelta adafactor adagrad fromage noisy_sgd polyak_sgd'.split(),
  *'dog dowg rmsprop sgd sign_sgd'.split(),
}


def expected_refusals(optimizer, name):
  if name == 'quantized_all_reduce':
    return set()
  is_vote = name == 'sign_momentum'
  holds = {
    'sets': optimizer in SETS,
    'coupled': optimizer == 'novograd',
    'unknown': optimizer == 'tanh',
    'inseparable': optimizer in INSEPARABLE and is_vote,
    'momentum': optimizer in WITHOUT_MOMENTUM and is_vote,
  }
  return {kind for kind, flag in holds.items() if flag}


def scheduled(optimizer):
  factor = optax.scale_by_schedule(lambda step: jnp.asarray(FACTORS)[step])
  return optax.chain(optimizer, factor)


def exact(name, optimizer, **options):
  if name == 'quantized_all_reduce':
    options['bits'] = 32
  elif name != 'sign_momentum':
    options['compressor'] = compressors.identity()
  return METHODS[name](optimizer, **options)


def trainer(tx, needs_value=True):
  """Returns `(noise, first step, last step) -> (parameters, state)`, with a row per worker."""
  tx = optax.with_extra_args_support(tx)

  def of_worker(noise, steps):
    def step(time, carry):
      params, state = carry
      grads = jax.tree.map(
        lambda x, slope, is_used, n: is_used * (0.1 * x + slope + n[time]),
        *(params, SLOPE, IS_USED, noise),
      )
      extra = {'value': 20 + noise['bias'][time, 0]} if needs_value else {}
      updates, state = tx.update(grads, state, params, **extra)
      return optax.apply_updates(params, updates), state

    params = jax.tree.map(jnp.asarray, START)
    return jax.lax.fori_loop(0, steps, step, (params, tx.init(params)))

  train = jax.jit(jax.vmap(of_worker, (0, None), axis_name=AXIS))
  return lambda noise, steps=STEPS: train(noise, steps)


def noise_of(size):
  return jax.tree.map(lambda x: size * x, NOISE)


def rms(x):
  return float(np.sqrt(np.mean(np.square(x))))


def is_finite(tree):
  floats = [x for x in jax.tree.leaves(tree) if x.dtype == np.float32]
  return all(np.isfinite(x).all() for x in floats)


def with_each_method(rows):
  return [
    pytest.param(row, name, id=f'{row}.{name}')
    for row in rows
    for name in METHODS
  ]


@functools.cache
def dense_trainer(optimizer):
  def update(updates, state, params, *, value):
    extra = {} if optimizer == 'sam' else {'value': jax.lax.pmean(value, AXIS)}
    return tx.update(updates, state, params, **extra)

  tx = dense(scheduled(OPTIMIZERS[optimizer]))
  return trainer(optax.GradientTransformationExtraArgs(tx.init, update))


@pytest.mark.slow
@pytest.mark.parametrize(('optimizer', 'name'), with_each_method(OPTIMIZERS))
def test_a_method_follows_the_dense_optimizer_or_refuses(optimizer, name):
  tx = exact(name, scheduled(OPTIMIZERS[optimizer]))
  train = trainer(tx, needs_value=optimizer != 'sam')
  if expected := expected_refusals(optimizer, name):
    words = '|'.join(REFUSALS[x] for x in expected)
    with pytest.raises(ValueError, match=f'^{name}: .*({words}).*; '):
      jax.eval_shape(train, NOISE)
    return
  referee = dense_trainer(optimizer)

  # Equal gradients give the dense steps.
  if name not in ('local_steps', 'sign_momentum'):
    params, expected = (x(noise_of(0), 48)[0] for x in (train, referee))
    for key, x in START.items():
      moved = np.abs(expected[key][0] - x).max()
      np.testing.assert_allclose(
        params[key], expected[key], atol=2e-6 + 0.01 * moved
      )

  # Noise makes the gain about 1.5, which must not reach the decay.
  (params, state), (expected, _) = train(noise_of(3)), referee(noise_of(3))
  assert is_finite((params, state))
  if name in SHARED_MODEL:
    middle, _ = train(noise_of(3), 100)
    assert not any(np.ptp(x, axis=0).any() for x in middle.values())
  if optimizer in ADAPTIVE:
    return  # Their rate follows the noise of a batch.
  if optimizer in ('adadelta', 'adam_l2'):
    return  # Their unused rows take whole steps toward 0, and these get the gain.
  unused, start = params['kernel'].mean(0)[6:], START['kernel'][6:]
  change = expected['kernel'][0, 6:] - start
  np.testing.assert_allclose(unused - start, change, rtol=0.1, atol=2e-3)


PENALTY = optax.add_decayed_weights(1.0)
FALLING = optax.cosine_decay_schedule(0.01, 2000)
WITH_PENALTY = {
  'adam': optax.chain(PENALTY, optax.adam(FALLING)),
  'rmsprop': optax.chain(PENALTY, optax.rmsprop(FALLING)),
  'adagrad': optax.chain(PENALTY, optax.adagrad(0.2)),
  'lion': optax.chain(PENALTY, optax.lion(FALLING, weight_decay=0)),
  'lars': optax.lars(FALLING, weight_decay=1.0, trust_coefficient=0.2),
  'adadelta': optax.adadelta(2.0, weight_decay=1.0),
  'guarded': optax.apply_if_finite(
    optax.flatten(optax.chain(optax.clip(1e3), PENALTY, optax.adam(FALLING))), 3
  ),
}


@pytest.mark.sampled
@pytest.mark.filterwarnings('error')
@pytest.mark.parametrize('name', [x for x in METHODS if x != 'sign_momentum'])
@pytest.mark.parametrize('optimizer', WITH_PENALTY)
def test_a_penalty_on_the_gradient_keeps_the_dense_objective(optimizer, name):
  """The loss is (x - 1)^2 / 2 with much noise, and the penalty x^2 / 2, so the optimum is 0.5."""
  tx = METHODS[name](WITH_PENALTY[optimizer])

  def train(noise):
    def step(carry, noise):
      x, state = carry
      updates, state = tx.update(x - 1 + noise, state, x)
      return (x + updates, state), None

    x = jnp.full(256, 0.3)
    return jax.lax.scan(step, (x, tx.init(x)), noise)[0][0]

  noise = 5 * np.random.default_rng(0).standard_normal((8, 2000, 256), 'f4')
  models = jax.jit(jax.vmap(train, axis_name=AXIS))(noise)
  assert models.mean() == pytest.approx(0.5, abs=0.02)


@pytest.mark.slow
@pytest.mark.parametrize('make', [optax.lamb, optax.contrib.prodigy])
def test_a_decay_at_an_adaptive_rate_ends_where_dense_training_does(make):
  rate = FALLING if make is optax.lamb else lambda step: 100 * FALLING(step)
  optimizer = make(rate, weight_decay=0.1)

  def gradient(x, worker, step):
    return x - 1 + 3 * noisy(jnp.ones_like(x), worker, step)

  found, expected = (
    trained(x(optimizer), gradient, jnp.full(512, 0.5), 8, 2000)[0].mean()
    for x in (METHODS['error_feedback'], dense)
  )
  assert expected < 0.93 and found == pytest.approx(float(expected), abs=0.03)


@functools.cache
def bare(name):
  return trainer(exact(name, scheduled(ADAMW)))(noise_of(3), 64)[0]


@pytest.mark.slow
@pytest.mark.parametrize(('wrapper', 'name'), with_each_method(INERT))
def test_a_wrapper_that_does_nothing_changes_nothing(wrapper, name):
  """Without compression, since one rounding error may flip a sign."""
  tx = exact(name, scheduled(INERT[wrapper](ADAMW)))
  params, _ = trainer(tx)(noise_of(3), 64)
  for key, x in bare(name).items():
    np.testing.assert_allclose(params[key], x, atol=1e-4)


@pytest.mark.sampled
@pytest.mark.parametrize('wrapper', INERT)
def test_a_wrapper_that_does_nothing_changes_no_guess(wrapper):
  def listing(tx):
    text = transforms.describe_optimizer(tx, START, value=0.0)
    return text.replace(", at each worker's rate", '')

  for optimizer in (SGD, ADAMW, optax.adagrad(0.1), optax.set_to_zero()):
    assert listing(INERT[wrapper](optimizer)) == listing(optimizer)


# Gradients of norm 1e6 in one step of all workers, and of NaN in one step of one worker
SPIKE, WITH_NAN = (jax.tree.map(np.copy, NOISE) for _ in range(2))
SPIKE['kernel'][:, 47] *= 1e6
WITH_NAN['kernel'][2, 47] = np.nan
VARIANTS = {
  **{name: (name, {}) for name in METHODS},
  **{f'{x}+non_iid': (x, {'non_iid': True}) for x in NON_IID},
  'error_feedback+non_iid+delay': (
    'error_feedback',
    {'non_iid': True, 'delay': 1},
  ),
  'sign_momentum+delay': ('sign_momentum', {'delay': 1}),
  'local_steps+flat': ('local_steps', {'outer': 'flat'}),
}


def variant(name, optimizer):
  name, options = VARIANTS[name]
  return METHODS[name](optimizer, **options)


@pytest.mark.slow
@pytest.mark.parametrize(
  'outer', [lambda tx: tx, INERT['apply_if_finite']], ids=['bare', 'guarded']
)
def test_clipping_acts_before_the_slow_momentum_of_local_steps(
  outer, monkeypatch
):
  # Both sides must clip the worker's own gradient.
  monkeypatch.setattr(
    'jax_dsgd._internal.optimizers.introspection.TracedOptimizer.clips',
    lambda _: False,
  )
  clip = optax.clip(0.1)
  method = functools.partial(exact, 'local_steps')
  inside = trainer(method(outer(optax.chain(clip, MUON))))(SPIKE, 64)[0]
  outside = trainer(optax.chain(clip, method(MUON)))(SPIKE, 64)[0]
  for key, x in inside.items():
    np.testing.assert_allclose(x, outside[key], atol=1e-4)


@pytest.mark.slow
@pytest.mark.parametrize('name', VARIANTS)
def test_one_bad_step_and_a_learning_rate_of_zero_do_no_harm(name):
  """The guard skips a step of one worker, whose schedule of weight decay then lags."""
  clipped = optax.chain(optax.clip_by_global_norm(20.0), MUON)
  tiny = optax.scale_by_schedule(
    lambda step: jnp.asarray(FACTORS**4 + 1e-9)[step]
  )
  train = trainer(
    variant(name, optax.apply_if_finite(optax.chain(clipped, tiny), 5))
  )
  expected, _ = train(NOISE)
  for noise in (SPIKE, WITH_NAN):
    params, state = train(noise)
    assert is_finite((params, state))
    assert rms(params['kernel'] - expected['kernel']) < 0.3 * rms(
      expected['kernel'] - START['kernel'][None]
    )
    if name.split('+non_iid')[0] in SHARED_MODEL and 'delay' not in name:
      assert not np.ptp(params['kernel'], axis=0).any()
    if 'non_iid' in name:  # The noise has size 1.
      assert rms(optax.tree.get(state, 'dual')['kernel']) < 3


def test_the_manual_lists_the_optimizers_that_are_refused():
  page = pathlib.Path(__file__).parents[2] / 'docs' / 'your_optimizer.md'
  rows = [x for x in page.read_text().splitlines() if x.startswith('|')]
  for kind, words in REFUSALS.items():
    (row,) = (x for x in rows if words in x.split('|')[1])
    refused = {
      x
      for x in optimizers.OF_OPTAX
      if any(kind in expected_refusals(x, name) for name in METHODS)
    }
    assert (
      set(re.findall(r'`(\w+)`', row.split('|')[2])) & set(optimizers.OF_OPTAX)
      == refused
    )


@pytest.mark.slow
@pytest.mark.newest
def test_the_guesses_are_those_of_the_papers():
  linear = {
    'noisy_sgd',
    'optimistic_gradient_descent',
    'polyak_sgd',
    'sgd',
    'momo',
    'schedule_free_sgd',
  }
  for name, optimizer in optimizers.OF_OPTAX.items():
    lines = transforms.describe_optimizer(
      optimizer, START, value=0.0
    ).splitlines()
    _, step, momentum, muon, decay = lines[-1].split(maxsplit=4)
    assert step == ('linear' if name in linear else 'normalized'), name
    assert (momentum == 'no') == (name in WITHOUT_MOMENTUM), name
    assert (muon == 'yes') == (name == 'muon'), name
    assert decay.startswith('sets') == (name in SETS), name

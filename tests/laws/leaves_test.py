"""Under every call, a leaf is not harmed by other leaves or by optax's tools for states."""

import functools
import itertools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jax_dsgd as dsgd
from jax_dsgd._internal.optimizers import introspection
from tests.laws.methods_test import METHODS, noisy, trained

WORKERS = dsgd.runtime.emulate(4)
CALLS = METHODS | {
  'error_feedback+delay': functools.partial(METHODS['error_feedback'], delay=1),
  'gossip+non_iid': functools.partial(METHODS['gossip'], non_iid=True),
}
NOISE = np.random.default_rng(0).standard_normal((2048, 4, 256), 'f4')
SGD, ADAM = optax.sgd(0.01, 0.9), optax.adam(0.01)


def every_call(test):
  cases = list(itertools.product(CALLS, ['bare', 'wrapped']))
  return pytest.mark.sampled(
    pytest.mark.parametrize(('name', 'how'), cases)(test)
  )


class Program:
  """Trains with `loss(params, examples)`. A run is a pair of the parameters and the state."""

  def __init__(self, name, how, optimizer, loss):
    self.how, tx = how, CALLS[name](optimizer)
    self.tx = {
      'bare': tx,
      'wrapped': WORKERS.wrap_optimizer(tx),
    }[how]

    def step(params, state, batch):
      updates, state = self.tx.update(
        jax.grad(loss)(params, batch), state, params
      )
      return optax.apply_updates(params, updates), state

    wrap = WORKERS.spmd if how == 'bare' else WORKERS.wrap_step
    self.step = wrap(step)
    self.batches = NOISE[:, :, None] if how == 'bare' else NOISE

  def start(self, params):
    params = jax.tree.map(jnp.asarray, params)
    run = params, self.tx.init(params)
    return WORKERS.replicate(run) if self.how == 'bare' else run

  @functools.partial(
    jax.jit,
    static_argnums=0,
    compiler_options={'xla_backend_optimization_level': 1},
  )
  def train(self, run, start, stop):
    batches = jnp.asarray(self.batches)
    return jax.lax.fori_loop(
      start, stop, lambda i, x: self.step(*x, batches[i]), run
    )

  def model(self, run):
    """Returns that of the first worker, or under the wrappers the mean one."""
    if self.how == 'bare':
      return jax.tree.map(lambda x: np.asarray(x)[0], run[0])
    return jax.device_get(self.tx.mean_model(*run))

  def trained(self, params, steps):
    return self.model(self.train(self.start(params), 0, steps))


def squares(x, batch):
  return jnp.square(x[None] - batch[:, : x.size]).sum(1).mean() / 2


def by_name(**optimizers):
  return optax.partition(optimizers, {x: x for x in optimizers})


@every_call
def test_a_slow_leaf_does_not_drown_in_the_noise_of_a_fast_one(name, how):
  def loss(params, batch):
    return squares(params['fast'], batch) + squares(100 * params['slow'], batch)

  optimizer = by_name(fast=SGD, slow=optax.sgd(1e-6, 0.9))
  start = {'fast': np.ones(256, 'f4'), 'slow': np.full(64, 0.01, 'f4')}
  model = Program(name, how, optimizer, loss).trained(start, 200)
  assert 100 * model['slow'].std() < 2 * model['fast'].std() < 1


def schedule(x):
  return optax.sgd(optax.cosine_decay_schedule(x, 9), 0.9)


injected = optax.inject_hyperparams(optax.sgd)
ONLY_A = {'a': True, 'b': False}


@pytest.mark.parametrize(
  ('optimizer', 'is_shared'),
  [
    (by_name(a=schedule(0.1), b=schedule(0.1)), True),
    (optax.chain(optax.add_decayed_weights(0.1, ONLY_A), SGD), True),
    (optax.chain(optax.clip_by_block_rms(1.0), injected(0.1, 0.9)), True),
    (
      optax.apply_if_finite(
        optax.chain(optax.clip_by_global_norm(1.0), SGD), 3
      ),
      True,
    ),
    (by_name(a=schedule(0.1), b=schedule(0.001)), False),
    (by_name(a=injected(0.1), b=injected(0.001)), False),
    (optax.chain(optax.masked(optax.scale(1e-4), ONLY_A), SGD), False),
    (
      optax.apply_if_finite(by_name(a=SGD, b=optax.sgd(jnp.ones(()), 0.9)), 3),
      False,
    ),
  ],
)
def test_the_trace_tells_whether_two_leaves_share_a_learning_rate(
  optimizer, is_shared
):
  x = {'a': jnp.ones(3), 'b': jnp.ones((2, 2))}
  found = introspection.TracedOptimizer(
    optimizer, x, optimizer.init(x), x, {}
  ).traits
  assert (found['a'].factors == found['b'].factors) == is_shared


@every_call
def test_a_frozen_leaf_keeps_its_bits_and_affects_nothing(name, how):
  def loss(params, batch):
    return sum(squares(x, batch) for x in params.values())

  optimizer = by_name(a=ADAM, frozen=optax.set_to_zero(), s=SGD)
  program = Program(name, how, optimizer, loss)
  odd = np.float32([np.inf, -np.inf, np.nan, 3e38, 1e-30, 0.1, 0])
  start = {'a': np.ones(64, 'f4'), 's': np.ones(64, 'f4')}
  run = program.train(program.start(start | {'frozen': odd}), 0, 20)
  expected = program.trained(start | {'frozen': np.ones_like(odd)}, 20)
  jax.tree.map(
    np.testing.assert_array_equal,
    program.model(run),
    expected | {'frozen': odd},
  )
  assert np.isfinite(list(dsgd.diagnostics(run[1]).values())).all()


@every_call
def test_optax_may_set_the_count_and_the_learning_rate(name, how):
  """SGD does not read its count, and an exchange only draws its random numbers by it."""
  goal = 10 * NOISE[0, 0]
  program = Program(
    name, how, injected(0.01, 0.9), lambda x, batch: squares(x - goal, batch)
  )

  def changed(run, step, **fields):
    if how == 'bare':
      fields = WORKERS.replicate(jax.tree.map(jnp.asarray, fields))
    state = optax.tree.set(run[1], **fields)
    return jax.jit(program.step)(run[0], state, program.batches[step])

  run = changed(program.start(goal), 0, count=1000, learning_rate=0.01)
  run = program.train(run, 1, 11)
  assert np.std(program.model(run) - goal) < 0.2
  run = program.train(changed(run, 11, count=0, learning_rate=0.0), 12, 800)
  np.testing.assert_allclose(
    program.model(program.train(run, 800, 816)), program.model(run), atol=1e-4
  )
  models = run[0] if how == 'bare' else run[1].offsets
  assert models is None or np.ptp(models, axis=0).max() < 1e-4


@pytest.mark.slow
def test_the_warmup_of_local_steps_does_not_follow_the_count():
  program = Program('local_steps', 'bare', optax.rmsprop(0.01), squares)
  params, state = program.start(np.ones(256, 'f4'))
  later = optax.tree.set(state, count=jnp.full(4, 1000))
  np.testing.assert_array_equal(
    *(program.train((params, x), 0, 24)[0] for x in (state, later))
  )


@pytest.mark.sampled
@pytest.mark.parametrize('how', ['bare', 'wrapped'])
@pytest.mark.parametrize('name', METHODS)
def test_unused_entries_in_bfloat16_stay_where_they_are(name, how):
  def loss(x, batch):
    return squares(x[::2].astype('f4'), 0.03 * batch)

  start = (0.02 * NOISE[0, 0]).astype(jnp.bfloat16)
  program = Program(name, how, optax.sgd(0.003, 0.9), loss)
  if name == 'gossip':
    with pytest.raises(ValueError, match='float32 master weights'):
      program.trained(start, 1)
    return
  moved = np.std(np.float32(program.trained(start, 2048) - start)[1::2]) / 0.02
  assert moved < 0.03
  assert moved == 0 or name not in ('quantized_all_reduce', 'sign_momentum')


@pytest.mark.sampled
@pytest.mark.parametrize('name', ['error_feedback', 'compression'])
def test_unused_entries_of_master_weights_stay_where_they_are(name):
  """The method sees only bfloat16, and must not assume how the program rounds."""
  tx = METHODS[name](optax.adam(1e-3, mu_dtype='float32'))
  start, is_used = 0.02 * NOISE[0, 0], np.arange(256) % 2 == 0

  def train(noise):
    def step(carry, noise):
      master, state = carry
      weights = master.astype(jnp.bfloat16)
      grads = (is_used * (weights + 0.03 * noise)).astype(jnp.bfloat16)
      updates, state = tx.update(grads, state, weights)
      return (master + updates, state), None

    state = tx.init(start.astype(jnp.bfloat16))
    return jax.lax.scan(step, (start, state), noise)[0][0]

  models = jax.jit(jax.vmap(train, 1, axis_name=WORKERS.axis_name))(NOISE)
  moved = np.std((models[0] - start)[~is_used]) / 0.02
  assert moved < 0.025


@pytest.mark.sampled
@pytest.mark.parametrize('optimizer', [SGD, ADAM], ids=['sgd', 'adam'])
@pytest.mark.parametrize('name', CALLS)
def test_a_nan_in_an_unread_leaf_reaches_no_other(name, optimizer):
  def gradient(params, worker, step):
    grads = noisy(params, worker, step)
    return grads | {'unread': grads['unread'] * jnp.nan}

  start = dict.fromkeys(['read', 'unread', 'weights'], jnp.zeros(64))
  params, _ = trained(CALLS[name](optimizer), gradient, start, 4, 320)
  assert np.isnan(params.pop('unread')).any()
  for x in params.values():
    assert np.abs(x - 1).mean() < 0.3

"""The lines of the page "Worse than dense" find the causes of bad runs."""

import pathlib
import re

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jax_dsgd as dsgd
from jax_dsgd._internal import diagnostics

pytestmark = pytest.mark.slow
PAGE = pathlib.Path(__file__).parents[2] / 'docs' / 'worse_than_dense.md'
VERIFY, SWAP, DIAGNOSE, DESCRIBE, PERIOD, RATE = re.findall(
  r'^```py\n(.*?)^```', PAGE.read_text(), re.M | re.S
)
WORKERS = dsgd.runtime.emulate(8)
STEPS = 256
_RNG = np.random.default_rng(0)
TEACHER = np.float32(_RNG.normal(size=(32, 10)))
BATCHES = np.float32(_RNG.normal(size=(STEPS, 256, 32)))
TEST_SET = np.float32(_RNG.normal(size=(4096, 32)))
MLP = [np.float32(_RNG.normal(size=x) / 8) for x in [(32, 64), (64, 10)]]


def classification(params, x):
  logits = jax.nn.relu(x @ params[0]) @ params[1]
  labels = (x @ TEACHER).argmax(-1)
  return optax.softmax_cross_entropy_with_integer_labels(logits, labels).mean()


def least_squares(params, x):
  errors = x / np.arange(1, 33)[None] ** 1.5 @ (params - TEACHER)
  return jnp.sum(jnp.mean(errors**2, 0)) / 2


def adamw(learning_rate):
  return optax.adamw(optax.cosine_decay_schedule(learning_rate, STEPS))


class Program:
  def __init__(self, loss, params, make, learning_rate, batches=BATCHES):
    self.loss, self.params, self.make = loss, params, make
    self.learning_rate, self.batches = learning_rate, batches
    self.dense = 1
    self.dense = self.train(None)

  def train(self, method, line='', **options):
    """Pastes a line before the run. Returns its test loss over that of dense training."""
    names = {
      'dsgd': dsgd,
      'method': method,
      'options': options,
      'learning_rate': self.learning_rate,
    }
    exec(line, names)
    tx = optimizer = self.make(names['learning_rate'])

    def step(params, opt_state, batch):
      updates, opt_state = tx.update(
        jax.grad(self.loss)(params, batch), opt_state, params
      )
      return optax.apply_updates(params, updates), opt_state

    if method:
      tx = WORKERS.wrap_optimizer(
        names['method'](optimizer, axis_name='workers', **names['options'])
      )
      step = WORKERS.wrap_step(step)
    step, params, state = jax.jit(step), self.params, tx.init(self.params)
    self.logged = []
    for i, batch in enumerate(self.batches, 1):
      params, state = step(params, state, batch)
      if i % 100 == 0:
        self.logged.append(state)
    self.names = names | {'step': step, 'params': params, 'opt_state': state}
    self.names |= {'batch': batch, 'optimizer': optimizer}
    return float(self.loss(params, TEST_SET)) / self.dense

  def look(self, earlier_states=()):
    """Takes the steps that need no new run. A warning fails the test."""
    diagnostics._monitors.clear()
    for state in earlier_states:
      dsgd.diagnostics(state)
    exec(VERIFY + DESCRIBE + DIAGNOSE, self.names)
    assert not self.names['report'].differences


def test_sorted_batches_are_corrected_and_under_the_vote_reported():
  order = (BATCHES @ TEACHER).argmax(-1).argsort(1)[..., None]
  program = Program(
    classification, MLP, adamw, 0.01, np.take_along_axis(BATCHES, order, 1)
  )
  assert program.train(dsgd.sign_momentum) > 2.5
  with pytest.warns(UserWarning, match='use error_feedback'):
    program.look()
  assert program.train(dsgd.error_feedback) < 1.5
  assert program.train(dsgd.error_feedback, SWAP) < 1.05


def test_momentum_near_its_limit_needs_more_bits_and_not_a_lower_rate():
  program = Program(
    least_squares, 0 * TEACHER, lambda x: optax.sgd(x, 0.9), 2.2
  )
  assert program.train(dsgd.error_feedback) > 100
  program.look()
  assert program.train(dsgd.error_feedback, SWAP) < 1.5
  bits = dsgd.compressors.scaled_blocks(4)
  assert program.train(dsgd.error_feedback, compressor=bits) < 1.5
  assert program.train(dsgd.error_feedback, RATE) > 1.8


def test_long_rounds_need_a_shorter_period():
  program = Program(classification, MLP, adamw, 0.01)
  assert program.train(dsgd.local_steps, period=64) > 2
  program.look()
  assert program.train(dsgd.local_steps, SWAP, period=64) < 1.05
  exact = dsgd.compressors.identity()
  assert program.train(dsgd.local_steps, compressor=exact, period=64) > 2
  assert program.train(dsgd.local_steps, PERIOD, period=64) < 1.6


def clipped(make):
  return lambda x: optax.chain(optax.clip_by_global_norm(1.0), make(x))


def test_clipped_sgd_needs_no_remedy():
  def sgd(learning_rate):
    return optax.sgd(learning_rate, 0.9)

  program = Program(classification, MLP, clipped(sgd), 0.01, BATCHES[:, :32])
  assert program.train(dsgd.error_feedback) < 1.05
  program.look()


def test_a_rare_class_needs_no_remedy():
  def logits(params, x):
    return x[:, :4] @ params[:4] + params[4]

  def loss(params, x):
    is_rare = (
      x[:, 0] / 3 + x[:, 5] > 2.7
    )  # 0.5 %, mostly by a feature that the model lacks
    return optax.sigmoid_binary_cross_entropy(logits(params, x), is_rare).mean()

  def adam(learning_rate):
    return optax.adam(optax.linear_schedule(learning_rate, 0, 1024), b2=0.95)

  def predicted(*args):
    program.train(*args)
    return jax.nn.sigmoid(logits(program.names['params'], TEST_SET)).mean()

  start = np.float32([0, 0, 0, 0, -4])
  program = Program(
    loss, start, clipped(adam), 0.05, BATCHES.reshape(-1, 64, 32)
  )
  dense = predicted(None)
  assert 0.85 < predicted(dsgd.error_feedback) / dense < 1.15
  program.look(program.logged)

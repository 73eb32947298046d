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
VERIFY, DESCRIBE, DIAGNOSE, BITS, EXACT, PERIOD, RATE = re.findall(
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
        method(optimizer, axis_name='workers', **options)
      )
      step = WORKERS.wrap_step(step)
    step, params, state = jax.jit(step), self.params, tx.init(self.params)
    for batch in self.batches:
      params, state = step(params, state, batch)
    self.names = names | {'step': step, 'params': params, 'opt_state': state}
    self.names |= {'batch': batch, 'optimizer': optimizer}
    return float(self.loss(params, TEST_SET)) / self.dense

  def look(self):
    """Takes the first three steps. A warning fails the test."""
    diagnostics._monitors.clear()
    exec(VERIFY + DESCRIBE + DIAGNOSE, self.names)
    assert not self.names['report'].differences


def test_sorted_batches_are_found_by_the_diagnostics():
  order = (BATCHES @ TEACHER).argmax(-1).argsort(1)[..., None]
  program = Program(
    classification, MLP, adamw, 0.01, np.take_along_axis(BATCHES, order, 1)
  )
  assert program.train(dsgd.error_feedback) > 4
  with pytest.warns(UserWarning, match='non_iid=True'):
    program.look()
  assert program.train(dsgd.error_feedback, non_iid=True) < 2.6


def test_momentum_near_its_limit_needs_four_bits_and_not_a_lower_rate():
  program = Program(
    least_squares, 0 * TEACHER, lambda x: optax.sgd(x, 0.9), 2.2
  )
  assert program.train(dsgd.error_feedback) > 100
  program.look()
  assert program.train(dsgd.error_feedback, BITS) < 1.5
  assert program.train(dsgd.error_feedback, RATE) > 1.8


def test_long_rounds_need_a_shorter_period_and_not_more_bits():
  program = Program(classification, MLP, adamw, 0.01)
  assert program.train(dsgd.local_steps, period=64) > 2
  program.look()
  assert program.train(dsgd.local_steps, EXACT, period=64) > 2
  assert program.train(dsgd.local_steps, PERIOD, period=64) < 1.6

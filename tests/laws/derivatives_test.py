"""Derivatives through communication equal finite differences, or are refused."""

import re

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from jax_dsgd import algorithms, collectives, runtime
from tests.laws.methods_test import METHODS
from tests.laws.transform_examples import TRANSFORMS
from tests.laws.transform_parts import AXIS
from tests.laws.transforms_test import W, random_tree

STEPS = 4
PACKED = 'the derivative through .* would be incomplete'


@pytest.fixture(params=['emulated', 'mesh'])
def workers(request, eight):
  return eight if request.param == 'mesh' else runtime.emulate(W)


def slopes(function, x=1.0):
  """The derivative in reverse and in forward mode, of a function that is traced before."""
  function = jax.jit(function)
  return jax.grad(function)(x), jax.jvp(function, (x,), (1.0,))[1]


def difference(function, step):
  function = jax.jit(function)
  return (function(1 + step) - function(1 - step)) / (2 * step)


MOVES = {
  'gather': lambda x: collectives.gather(x, AXIS),
  'permute': lambda x: collectives.permute(x, np.roll(np.arange(W), 1), AXIS),
  'shift': lambda x: collectives.shift(x, 1, AXIS),
  'all_to_all': lambda x: collectives.all_to_all(x, AXIS),
}


@pytest.mark.sampled
@pytest.mark.parametrize('name', MOVES)
def test_a_collective_moves_tangents_as_it_moves_values(name, workers):
  """In flat buffers and in stacks, in 16 bits, and beside integers."""
  rng = np.random.default_rng(0)
  floats = [
    jnp.asarray(rng.integers(-4, 5, (W, W, width)), dtype)
    for width in (3, 2048)
    for dtype in ('float32', 'bfloat16')
  ]

  @jax.jit
  def move(floats):
    return workers.spmd(MOVES[name])((floats, np.ones((W, W), np.int32)))[0]

  moved, tangents = jax.jvp(move, (floats,), (floats,))
  jax.tree.map(np.testing.assert_array_equal, tangents, moved)
  (pulled,) = jax.vjp(move, floats)[1](moved)
  for x, y, z in zip(floats, pulled, moved, strict=True):
    assert np.sum(np.float64(x) * y) == np.sum(np.float64(z) ** 2) > 0


def loss_after_training(make, workers):
  """Returns a loss of the last parameters, as a function of a factor on all inputs."""
  gradients = random_tree(W, STEPS)
  weights = random_tree(W, seed=2)

  def worker(scale, params, gradients):
    tx = optax.with_extra_args_support(make(scale))

    def step(carry, noise):
      params, state = carry
      gradients = jax.tree.map(lambda x, y: x / 4 + scale * y, params, noise)
      updates, state = tx.update(gradients, state, params)
      return (optax.apply_updates(params, updates), state), None

    params = optax.tree.scale(scale, params)
    return jax.lax.scan(step, (params, tx.init(params)), gradients)[0][0]

  def loss(scale):
    params = random_tree(W, seed=1)
    params = workers.spmd(worker)(jnp.full(W, scale), params, gradients)
    return optax.tree.vdot(params, weights)

  return loss


def assert_right_or_refused(loss):
  try:
    found = slopes(loss)
  except ValueError as error:
    assert re.match(PACKED, str(error))
    return True
  # One of the intervals has no jump, such as that of a median.
  errors = [np.array(found) - difference(loss, x) for x in (1e-2, 1e-3)]
  assert np.abs(errors).max(1).min() <= 0.01 * (1 + abs(found[0]))
  return False


EXAMPLES = {
  f'{name}-{i}': example
  for name, row in TRANSFORMS.items()
  for i, example in enumerate(row.examples)
}


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize('name', EXAMPLES)
def test_a_transform_has_the_derivative_of_finite_differences(name, workers):
  assert_right_or_refused(
    loss_after_training(lambda _: EXAMPLES[name](W), workers)
  )


def rate(scale):
  return lambda step: 0.3 * scale / (1 + step)


ROUNDS = {
  'local_sgd': lambda x: algorithms.local_sgd(0.3 * x, 2, axis_name=AXIS),
  'slow_mo': lambda x: algorithms.slow_mo(rate(x), 2, axis_name=AXIS),
  'diloco': lambda x: algorithms.diloco(optax.adam(0.3 * x), 2, axis_name=AXIS),
}


@pytest.mark.sampled
@pytest.mark.parametrize('name', ROUNDS)
def test_a_learning_rate_can_be_learned_through_rounds(name, workers):
  assert not assert_right_or_refused(loss_after_training(ROUNDS[name], workers))


@pytest.mark.slow
@pytest.mark.parametrize('name', METHODS)
def test_the_methods_refuse(name):
  options = {'period': 2} if name == 'local_steps' else {}
  tx = METHODS[name](optax.sgd(0.1, 0.9), **options)
  loss = jax.jit(loss_after_training(lambda _: tx, runtime.emulate(W)))
  with pytest.raises(ValueError, match=PACKED):
    jax.eval_shape(jax.grad(loss), 1.0)

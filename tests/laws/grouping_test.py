"""Grouping steps into rounds does not change what a method computes."""

from __future__ import annotations

import functools
import inspect

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from jax_dsgd import algorithms, runtime, transforms
from tests.laws import realistic
from tests.project.releases import program

W = program.W
AXIS = 'workers'
WORKERS = runtime.emulate(W)
SGD = optax.sgd(0.1, momentum=0.5)
MEAN = optax.chain(transforms.mean_over(AXIS), optax.sgd(1.0))
WITH_PERIOD = [
  name
  for name, make in inspect.getmembers(algorithms, inspect.isfunction)
  if 'period' in inspect.signature(make).parameters
]


def make_step(tx):
  def step(carry, gradients, **extra):
    params, state = carry
    gradients, grad_fn = transforms.gradients_of(
      functools.partial(optax.tree.add_scale, gradients, 0.1), params
    )
    updates, state = tx.update(
      gradients, state, params, grad_fn=grad_fn, **extra
    )
    return (optax.apply_updates(params, updates), state), ()

  return step


def two_leaves(tree):
  """A stacked leaf and another one: each leaf costs compilation."""
  return {'scale': tree['layers']['scale'], 'bias': tree['bias']}


def train(tx, steps, group=None, *, before=0, nan=False):
  """The parameters after `before` single steps and three calls of `group(step)`."""
  step = make_step(tx)
  xs = jax.tree.map(
    lambda g: np.stack([g / (1 + t) for t in range(steps)], 1),
    two_leaves(realistic.gradients(W)),
  )
  if nan:
    xs['bias'][0, -1] = np.nan
  params = WORKERS.replicate(two_leaves(realistic.init()))
  carry = (params, WORKERS.init(tx, params))
  if before:
    carry, _ = WORKERS.scan(step)(
      carry, jax.tree.map(lambda x: x[:, :before], xs)
    )
  run = WORKERS.spmd(group(step)) if group else WORKERS.scan(step)
  for _ in range(3):
    carry, _ = run(carry, xs)
  return jax.device_get(carry[0])


def assert_rounds_equal_steps(tx, steps, *, nan=False, **arguments):
  group = functools.partial(runtime.one_round, **arguments)
  expected = train(tx, steps, nan=nan)
  chex.assert_tree_all_finite(expected)
  chex.assert_trees_all_close(
    train(tx, steps, group, nan=nan), expected, atol=1e-5
  )


def of_bias(path, shape):
  return [int(path == 'bias')]


@pytest.mark.sampled
@pytest.mark.pairs
@pytest.mark.parametrize('name', WITH_PERIOD)
def test_a_round_takes_the_schedule_of_every_method(name):
  assert_rounds_equal_steps(program.algorithm(name), 4, period=4)


def streaming(**options):
  return algorithms.streaming_diloco(
    SGD, 8, axis_name=AXIS, fragments=2, **options
  )


CASES = {
  'only the delay is named': lambda: (
    streaming(fragment=of_bias), {'period': 8, 'delay': 1}
  ),
  'layers are always in flight': lambda: (streaming(stacked='scale', delay=5), {}),
  'a result arrives in the next call': lambda: (
    algorithms.diloco(SGD, 8, axis_name=AXIS, delay=3), {}
  ),
  'nothing is sent at the end': lambda: (
    transforms.local_steps(SGD, MEAN, 8, phases=of_bias, on_sync=transforms.reset_state(SGD)),
    {'period': 8, 'phases': [0, 1]},
  ),
}  # fmt: skip


@pytest.mark.sampled
@pytest.mark.parametrize('name', CASES)
def test_a_round_follows_delays_and_phases(name):
  tx, arguments = CASES[name]()
  assert_rounds_equal_steps(tx, 8, **arguments)


def test_wrong_phases_do_no_harm():
  tx = transforms.local_steps(SGD, MEAN, 3, phases=of_bias)
  assert_rounds_equal_steps(tx, 3, period=3, phases=[2])


WRAPPERS = {
  'accumulate': lambda tx: transforms.accumulate(tx, 2),
  'MultiSteps': lambda tx: optax.MultiSteps(tx, 2),
  'skip_nonfinite': lambda tx: transforms.skip_nonfinite(tx, axis_name=AXIS),
}


@pytest.mark.sampled
@pytest.mark.parametrize('name', WRAPPERS)
def test_a_wrapper_may_leave_steps_out(name):
  tx = WRAPPERS[name](algorithms.diloco(SGD, 4, axis_name=AXIS))
  with pytest.warns(UserWarning, match='runs a plain loop'):
    assert_rounds_equal_steps(tx, 4, period=4, nan=name == 'skip_nonfinite')


@pytest.mark.sampled
@pytest.mark.parametrize('name', ['local_steps', 'average_copies'])
def test_a_state_in_the_middle_of_a_round_does_not_pass(name):
  tx = transforms.local_steps(SGD, MEAN, 4)
  if name == 'average_copies':
    tx = transforms.average_copies(SGD, 4, axis_name=AXIS)
  params = train(tx, 4, lambda step: runtime.one_round(step, 4), before=1)
  assert np.isnan(params['bias']).all()


def test_a_step_may_be_compiled_and_print():
  tx = transforms.local_steps(SGD, optax.sgd(1.0), 4)

  @jax.jit
  def step(carry, x, **extra):
    jax.debug.print('{}', carry[0] + x)
    return make_step(tx)(carry, x, **extra)

  x = jnp.zeros(())
  for _ in range(2):  # The second time, the step has been traced before.
    jaxpr = jax.make_jaxpr(runtime.one_round(step))(
      (x, tx.init(x)), jnp.ones(4)
    )
    assert 'while' not in str(jaxpr)


def test_a_step_that_hides_the_schedule_is_refused():
  run = runtime.one_round(lambda carry, x, **extra: (carry, x))
  with pytest.raises(ValueError, match=r'step must pass \*\*extra on'):
    run(0.0, jnp.zeros(4))

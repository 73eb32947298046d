"""Laws of every published method at the edges that a researcher meets in the first week."""

from __future__ import annotations

import functools
import inspect
import subprocess
import sys
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from jax_dsgd import algorithms, transforms
from jax_dsgd.trainer.config import base
from tests.laws.algorithms_test import (
  AXIS,
  RING,
  ROWS,
  WORKERS,
  W,
  on_one_chip,
  optimum,
  problem,
  trajectory,
)

RATED = [name for name in ROWS if name != 'lazy_dual_ascent']


# From 0 to the peak in 10 steps, to 0 in 30, and there for 20; the same again;
# then slightly below 0, as schedules end by rounding.
TWO_CYCLES = optax.join_schedules(
  [
    optax.linear_schedule(0.0, 0.1, 10),
    optax.linear_schedule(0.1, 0.0, 30),
    optax.constant_schedule(0.0),
    optax.linear_schedule(0.0, 0.1, 10),
    optax.linear_schedule(0.1, 0.0, 30),
    optax.constant_schedule(-1e-9),
  ],
  [10, 40, 60, 70, 100],
)


@pytest.mark.sampled
@pytest.mark.pairs
@pytest.mark.parametrize('name', RATED)
def test_a_rate_of_zero_neither_divides_nor_stores_a_jump(name):
  """In a warm-up from 0, after the end of a decay, and in a restart."""
  tx = ROWS[name].make(TWO_CYCLES, axis_name=AXIS)
  models, _ = trajectory(tx, 120, spread=1.0)
  best = optimum(*problem(1.0))
  errors = np.linalg.norm(models.mean(1) - best, axis=-1) / np.linalg.norm(best)
  assert np.isfinite(models).all()
  assert (models[0] == 0).all()
  assert errors.max() <= 1.001  # never further away than at the start
  assert errors[-1] < 0.5


# Methods whose workers hold one model.
SHARED_MODEL = [name for name in RATED if ROWS[name].apart == 0]


def only_in_the_first(steps, tx):
  """A method in which all workers are active in the first steps, and none after them."""
  tx = optax.with_extra_args_support(tx)

  def init(params):
    return jnp.zeros((), jnp.int32), tx.init(params)

  def update(updates, state, params=None, **extra):
    count, inner_state = state
    control = transforms.Control(active=count < steps)
    updates, inner_state = tx.update(
      updates, inner_state, params, control=control, **extra
    )
    return updates, (count + 1, inner_state)

  return optax.GradientTransformationExtraArgs(init, update)


@pytest.mark.sampled
@pytest.mark.pairs
@pytest.mark.parametrize('name', SHARED_MODEL)
def test_steps_in_which_nobody_takes_part_keep_the_shared_model(name):
  tx = only_in_the_first(8, ROWS[name].make(0.05, axis_name=AXIS))
  models, _ = trajectory(tx, 16)
  before, after = models[7], models[15]  # both end a round
  np.testing.assert_allclose(after, before, atol=1e-6)


def step_of(name, wrap=optax.with_extra_args_support):
  """A method of the table, and `(params, state) -> (params, state)` that pulls floats to 1."""
  tx = wrap(ROWS[name].make(0.05, axis_name=AXIS, **ROWS[name].in_short))

  def gradient(x):
    is_float = jnp.issubdtype(x.dtype, jnp.inexact)
    return x - jnp.ones_like(x) if is_float else jnp.zeros_like(x)

  def step(params, state):
    gradients, grad_fn = transforms.gradients_of(
      lambda params: jax.tree.map(gradient, params), params
    )
    updates, state = tx.update(gradients, state, params, grad_fn=grad_fn)
    return optax.apply_updates(params, updates), state, updates

  return WORKERS.spmd(tx.init), WORKERS.spmd(step)


@pytest.mark.sampled
@pytest.mark.pairs
@pytest.mark.parametrize('name', RATED)
def test_integer_and_boolean_parameters_stay(name):
  """As in plain optax: their gradients are zeros, and optax turns these into floats."""
  init, step = step_of(name)
  params = {
    'kernel': jnp.zeros((W, 4, 3)),
    'count': jnp.full(W, 3),
    'mask': jnp.tile(jnp.array([True, False]), (W, 1)),
  }
  state = init(params)
  new_params = params
  for _ in range(5):  # a whole round, and the start of another
    new_params, state, _ = jax.jit(step)(new_params, state)
  assert new_params['count'].tolist() == params['count'].tolist()
  assert new_params['mask'].tolist() == params['mask'].tolist()
  assert (new_params['kernel'] != 0).any()


@pytest.mark.sampled
@pytest.mark.pairs
@pytest.mark.parametrize('name', RATED)
def test_states_and_updates_keep_their_dtypes(name):
  """So that steps fit into a scan: a step whose types stay has these types in every step.

  Optax's own momentum makes floats of integers, as in plain optax: mask these.
  """

  def dtypes(tree):
    return jax.tree.map(lambda x: x.dtype, tree)

  def are_floats(params):
    return jax.tree.map(lambda x: jnp.issubdtype(x.dtype, jnp.floating), params)

  with jax.enable_x64(True):
    init, step = step_of(name, lambda tx: optax.masked(tx, are_floats))
    params = {
      dtype: jax.ShapeDtypeStruct((W, 16, 16), dtype)
      for dtype in (
        'float16',
        'bfloat16',
        'float32',
        'float64',
        'int32',
        'bool',
      )
    }
    state = jax.eval_shape(init, params)
    _, new_state, updates = jax.eval_shape(step, params, state)
  assert dtypes(updates) == dtypes(params)
  assert dtypes(new_state) == dtypes(state)


HALVED = optax.piecewise_constant_schedule(0.1, {4: 0.5})


@functools.cache
def scheduled(name):
  """The models of five steps with the learning rate `HALVED`: the reference of two laws."""
  return trajectory(
    ROWS[name].make(HALVED, axis_name=AXIS, **ROWS[name].in_short), 5
  )[0]


@pytest.mark.sampled
@pytest.mark.pairs('scheduled')
@pytest.mark.parametrize('name', RATED)
def test_rates_may_be_schedules_and_injected(name):
  """The rate of a schedule, given or injected, is that of the step.

  It changes between two rounds: methods that divide by the rate of a round take
  its mean from a schedule, but see only its last value if it is injected.
  """

  def make(learning_rate):
    return ROWS[name].make(learning_rate, axis_name=AXIS, **ROWS[name].in_short)

  models, state = trajectory(
    optax.inject_hyperparams(make)(learning_rate=HALVED), 5
  )
  np.testing.assert_allclose(models, scheduled(name), rtol=1e-5, atol=1e-6)
  np.testing.assert_allclose(state.hyperparams['learning_rate'], 0.05)


def injected(name, static_args=None):
  """Returns a method with its learning rate and all other numbers injected, as optax documents it.

  Args:
    name: the method.
    static_args: those of `optax.inject_hyperparams`; None for no injection.
  """
  method = getattr(algorithms, name)

  def make(learning_rate, **arguments):
    parameters = inspect.signature(method).parameters
    if 'learning_rate' in parameters:
      arguments['learning_rate'] = learning_rate
    if 'inner' in parameters:
      arguments['inner'] = optax.sgd(learning_rate)
    if static_args is None:
      return method(**arguments)
    return optax.inject_hyperparams(method, static_args)(**arguments)

  arguments = {
    **getattr(ROWS[name].make, 'keywords', {}),
    **ROWS[name].in_short,
  }
  make_injected: Any = functools.partial(make, **arguments)
  if name == 'hierarchical_dsgd':  # its row hides its arguments
    make_injected = functools.partial(make_injected, topology=RING)
  if 'inner_axis_name' in inspect.signature(method).parameters:
    make_injected = on_one_chip(make_injected)
  return make_injected(HALVED, axis_name=AXIS)


def arguments_that_shape_the_program(name):
  """Integers, functions other than schedules, and what decides how much is sent."""
  row = ROWS[name]
  parameters = inspect.signature(getattr(algorithms, name)).parameters
  values = {key: x.default for key, x in parameters.items()}
  values |= {**getattr(row.make, 'keywords', {}), **row.in_short}
  others = {'fraction', 'client_fraction', 'examples', 'pull', 'decay'}
  others |= {'largest', 'basis', 'budget'}
  return {
    key
    for key, x in values.items()
    if key in others or type(x) is int or inspect.isfunction(x)
  }


@pytest.mark.sampled
@pytest.mark.pairs('scheduled')
@pytest.mark.parametrize(
  # prague_sgd needs groups, which its row adds
  'name',
  [name for name in RATED if name != 'prague_sgd'],
)
def test_injected_numbers_are_those_that_were_given(name):
  static_args = arguments_that_shape_the_program(name)
  # The rows of these fold the parameters, or set more than `injected` sees.
  differs = name in ('dion', 'dion2', 'distributed_sign_momentum')
  expected = trajectory(injected(name), 5)[0] if differs else scheduled(name)
  models, _ = trajectory(injected(name, static_args), 5)
  np.testing.assert_allclose(models, expected, rtol=1e-4, atol=1e-5)


@pytest.mark.parametrize('name', RATED)
def test_injection_of_what_shapes_the_program_is_refused_in_one_line(name):
  # Optax itself calls these as schedules, with one argument.
  static_args = arguments_that_shape_the_program(name) & {
    'fragment',
    'phases',
    'units',
  }
  tx = injected(name, static_args)
  try:
    jax.eval_shape(WORKERS.spmd(tx.init), jnp.zeros((W, 12)))
  except ValueError as error:
    assert 'name it in static_args of optax.inject_hyperparams' in str(error)


def test_building_a_call_does_not_start_a_backend():
  """Programs build their optimizer on import, before `jax.distributed.initialize`."""
  code = f"""
import jax, optax, jax_dsgd
for name in {base.CALLS}:
  getattr(jax_dsgd, name)(optax.adamw(0.1), axis_name='workers')
jax.config.update('jax_num_cpu_devices', 3)
assert jax.device_count('cpu') == 3
"""
  subprocess.run([sys.executable, '-c', code], check=True)

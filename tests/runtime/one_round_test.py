"""A round as one program computes what the same steps compute in a loop."""

from __future__ import annotations

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from jax_dsgd import compressors, ledger, memories, runtime, transforms

W = 4
PERIOD = 6
MEAN = optax.chain(
  transforms.mean_over('workers'),
  optax.sgd(0.7, momentum=0.5, nesterov=True),
)
FOUR_BITS = optax.chain(
  transforms.compressed_mean(
    compressors.scaled_blocks(4),
    axis_name='workers',
    memory=memories.residual(),
  ),
  optax.sgd(1.0),
)


def fragment_phases(path, shape):
  return [0] if 'bias' in path else [3]


def cut(tree, start, stop):
  return jax.tree.map(lambda x: x[:, start:stop], tree)


@pytest.fixture(scope='module')
def targets():
  """A target for each worker and step, [W, steps, ...]."""
  rng = np.random.default_rng(0)
  steps = 3 * PERIOD + 4
  return {
    'kernel': rng.normal(size=(W, steps, 3, 5)).astype(np.float32),
    'bias': rng.normal(size=(W, steps, 5)).astype(np.float32),
  }


def make_step(tx, control=None):
  """The step of a worker that minimizes its distance to the target."""

  def step(carry, target, **extra):
    params, state = carry
    gradients = jax.tree.map(jnp.subtract, params, target)
    updates, state = tx.update(
      gradients, state, params, control=control, **extra
    )
    params = optax.apply_updates(params, updates)
    return (params, state), jnp.sum(params['bias'])

  return step


@pytest.mark.sampled
@pytest.mark.parametrize(
  ('outer', 'options', 'control'),
  [
    (MEAN, {}, None),
    (MEAN, {'delay': 4}, None),
    (MEAN, {'delay': PERIOD, 'pull': 0.6}, None),
    (MEAN, {'delay': 2, 'phases': fragment_phases}, None),
    (FOUR_BITS, {'delay': 1}, transforms.Control(steps=3)),
  ],
  ids=['at once', 'late', 'a round late', 'fragments', 'four bits'],
)
def test_a_round_equals_its_steps(targets, outer, options, control):
  tx = transforms.local_steps(
    optax.adam(0.05),
    outer,
    PERIOD,
    on_sync=transforms.average_state('workers'),
    **options,
  )
  step = make_step(tx, control)
  workers = runtime.emulate(W)
  phases = [0, 3] if 'phases' in options else None
  delay = options.get('delay', 0)
  in_rounds = workers.spmd(
    runtime.one_round(step, PERIOD, delay=delay, phases=phases)
  )
  in_loop = workers.scan(step)

  # In the loop, a run begins at step 0, and a call of `one_round` where nothing
  # is in flight.
  params = jax.tree.map(lambda x: jnp.zeros_like(x[:, 0]), targets)
  carry = (params, workers.init(tx, params))
  begin = delay % PERIOD if phases is None else 0
  expected, losses = in_loop(carry, cut(targets, 0, begin + 3 * PERIOD))
  if begin:
    carry, _ = in_loop(carry, cut(targets, 0, begin))
  for start in range(begin, begin + 3 * PERIOD, PERIOD):
    carry, ys = in_rounds(carry, cut(targets, start, start + PERIOD))
    np.testing.assert_allclose(ys, losses[:, start : start + PERIOD], atol=2e-6)

  def assert_equal(x, y):
    if jnp.issubdtype(x.dtype, jax.dtypes.prng_key):
      x = jax.random.key_data(x)
      y = jax.random.key_data(y)
    np.testing.assert_allclose(x, y, atol=2e-6)

  jax.tree.map(assert_equal, carry, expected)


@pytest.mark.slow
def test_the_mean_stands_between_the_loops():
  """No collective is in a loop, also where workers shard their models."""
  mesh = runtime.make_mesh(workers=2, model=2)
  workers = runtime.on_mesh(mesh, 'workers')
  specs = {'kernel': jax.P('model'), 'bias': jax.P()}
  tx = workers.per_shard(
    transforms.local_steps(optax.sgd(0.1), FOUR_BITS, PERIOD, delay=2), specs
  )
  params = workers.replicate(
    {'kernel': jnp.zeros((4, 5)), 'bias': jnp.zeros(5)}, specs
  )
  state = workers.spmd(tx.init)(params)
  xs = jax.tree.map(lambda x: jnp.zeros((2, PERIOD, *x.shape[1:])), params)
  step = make_step(tx)
  program = (
    workers.spmd(runtime.one_round(step, PERIOD, delay=2))
    .lower((params, state), xs)
    .compile()
  )
  found = ledger.collectives(program.as_text())
  assert found
  assert all('main' in collective.computation for collective in found)


@pytest.mark.parametrize(
  ('arguments', 'message'),
  [
    ({'delay': 7}, 'delay must be an integer from 0 to 6, got 7'),
    ({'phases': [6]}, 'every phase must be an integer from -1 to 5, got 6'),
    (
      {'phases': [0, 3], 'delay': 3},
      r'delay must leave a step at which nothing is in flight, got delay=3 with phases \[0, 3\]',
    ),
  ],
)
def test_refuses(arguments, message):
  with pytest.raises(ValueError, match=message):
    runtime.one_round(lambda carry, x: (carry, x), 6, **arguments)


def test_refuses_another_number_of_steps():
  run = runtime.one_round(lambda carry, x, **extra: (carry, x), 6)
  with pytest.raises(ValueError, match=r'an axis of 6 steps, got shape \(5,\)'):
    run(0.0, jnp.zeros(5))


def test_refuses_a_round_that_is_not_that_of_the_transform():
  outer = optax.chain(transforms.mean_over('workers'), optax.sgd(1.0))
  tx = transforms.local_steps(optax.sgd(0.1), outer, 10)
  workers = runtime.emulate(2)
  x = jnp.zeros(2)

  def step(carry, gradient, **extra):
    x, state = carry
    updates, state = tx.update(gradient, state, x, **extra)
    return (x + updates, state), ()

  run = workers.spmd(runtime.one_round(step, 5))
  with pytest.raises(ValueError, match=r'local_steps, \[10, 0\], got \[5, 0\]'):
    run((x, workers.init(tx, x)), jnp.zeros((2, 5)))

"""Error feedback and the vote with one step of delay."""

import functools
import warnings

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from jax_dsgd import actors, compressors, runtime, transforms
from tests.laws.methods_test import (
  AXIS,
  METHODS,
  noisy,
  rows_of,
  trace_step,
  trained,
  trainer,
)

NAMES = ['error_feedback', 'sign_momentum']
both = pytest.mark.parametrize('name', NAMES)
ADAMW = optax.adamw(optax.linear_schedule(0.02, 0.0, 1000), weight_decay=0.1)
START = jnp.zeros(128)


def delayed(name, optimizer=ADAMW, **options):
  return METHODS[name](optimizer, delay=1, **options)


def fixed(params, worker, step):
  """Gradients that do not depend on the model, so a delay changes no exchange."""
  return noisy(jnp.zeros_like(params), worker, step)


@both
@pytest.mark.sampled
def test_one_worker_is_plain_optax(name):
  params, _ = trained(delayed(name), noisy, START, 1, 20)
  expected, _ = trained(ADAMW, noisy, START, 1, 20)
  np.testing.assert_allclose(params, expected, atol=1e-5)


@both
@pytest.mark.sampled
def test_a_model_is_the_undelayed_one_with_its_own_last_step(name):
  sgd = optax.sgd(0.1, 0.5)
  before, _ = trained(METHODS[name](sgd), fixed, START, 4, 9)
  params, _ = trained(delayed(name, sgd), fixed, START, 4, 10)
  own = np.subtract(*(trained(sgd, fixed, START, 4, x)[0] for x in (10, 9)))
  np.testing.assert_allclose(params, before + own, atol=1e-5)


@pytest.mark.sampled
@pytest.mark.parametrize('gain', ['auto', 2.0])
def test_the_mean_model_does_not_lag_behind_the_undelayed_one(gain):
  method = functools.partial(
    METHODS['error_feedback'],
    optax.adam(1e-4),
    compressor=compressors.identity(),
    gain=gain,
  )
  expected, params = (
    trained(method(delay=x), fixed, START, 4, 10)[0].mean(0) for x in (0, 1)
  )
  np.testing.assert_allclose(params, expected, atol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize(
  ('name', 'options'),
  [*((x, {}) for x in NAMES), ('error_feedback', {'non_iid': True})],
)
@pytest.mark.sampled
def test_it_converges_also_after_a_resume_from_one_row(name, options):
  tx = delayed(name, **options)
  train = trainer(tx, noisy, runtime.emulate(4))
  middle = train(rows_of((START, tx.init(START)), 4), 0, 21)
  expected, _ = trained(METHODS[name](ADAMW, **options), noisy, START, 4, 1000)
  for rows in (middle, rows_of(jax.tree.map(lambda x: x[2], middle), 4)):
    params, _ = train(rows, 21, 1000)
    assert np.ptp(params, axis=0).max() < 1e-3
    assert params.mean() == pytest.approx(float(expected.mean()), abs=0.03)


@pytest.mark.slow
@both
@pytest.mark.sampled
def test_a_mesh_gives_the_emulated_numbers(name):
  tx = delayed(name)
  mesh = runtime.on_mesh(runtime.make_mesh(workers=4), AXIS)
  rows = rows_of((START, tx.init(START)), 4)
  params, expected = (
    trainer(tx, noisy, x)(rows, 0, 8)[0] for x in (mesh, runtime.emulate(4))
  )
  # Rounding may flip the sign of a few entries.
  assert np.mean(np.abs(params - expected) > 1e-4) < 0.02


@pytest.mark.slow
@both
@pytest.mark.sampled
def test_sites_go_on_when_one_is_lost_and_returns(name):
  def read(site, step, examples):
    return np.random.default_rng((site, step)).normal(size=(examples, 16))

  job = actors.Job(
    method=delayed(name, optax.adam(optax.linear_schedule(0.1, 0.0, 80))),
    params=np.zeros(16, np.float32),
    workers=3,
    batch_size=16,
    loss=lambda w, x, key: jnp.mean((x @ (w - 1)) ** 2),
    read=read,
  )
  pool = actors.Emulated([(2, 10, 20)])
  run = actors.train_across_sites(job, steps=80, pool=pool)
  assert run.restarts == 1
  np.testing.assert_allclose(run.params, 1, atol=0.05)


@both
def test_wrong_uses_get_one_line(name):
  with pytest.raises(ValueError, match=f'{name}: delay must be'):
    METHODS[name](ADAMW, delay=2)
  tx = delayed(name)
  update = functools.partial(tx.update, control=transforms.Control(active=True))
  with pytest.raises(ValueError, match='needs every worker in every step'):
    trace_step(tx._replace(update=update), START, 2)


@both
def test_a_program_with_one_copy_of_the_parameters_is_refused(name):
  with pytest.raises(ValueError, match='equal updates'):
    runtime.emulate(4).reduce(delayed(name)).init(START)


@pytest.mark.parametrize(
  ('on_mesh', 'count', 'expected'), [(True, 4, 1), (True, 1, 0), (False, 4, 0)]
)
def test_only_several_workers_on_a_mesh_get_a_warning_and_only_one(
  on_mesh, count, expected
):
  workers = runtime.emulate(count, axis_name=AXIS)
  if on_mesh:
    mesh = runtime.make_mesh(devices=jax.devices()[:count], **{AXIS: count})
    workers = runtime.on_mesh(mesh, AXIS)
  tx = workers.wrap_optimizer(delayed('error_feedback'))

  @workers.wrap_step
  def step(x, state, batch):
    return tx.update(jax.grad(lambda x: (batch @ x).mean())(x), state, x)

  with warnings.catch_warnings(record=True) as caught:
    warnings.simplefilter('always')
    state = jax.eval_shape(tx.init, START)
    jax.eval_shape(step, START, state, jnp.ones((8, 128)))
  assert ['overlaps nothing' in str(x.message) for x in caught] == [
    True
  ] * expected

"""The gain that `local_steps` measures lengthens the steps of a round, and nothing else."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jax_dsgd as dsgd
from jax_dsgd import actors, ledger, runtime, simulation, transforms
from jax_dsgd.transforms._methods import recipe
from tests.laws.methods_test import (
  AXIS,
  METHODS,
  link_bytes,
  noisy,
  trained,
  trainer,
)

local_steps = METHODS['local_steps']
EXACT = dsgd.compressors.identity()
RATE, SIZE = 1e-3, 4096


def noise(x, worker, step):
  return noisy(jnp.ones_like(x), worker, step)


def slope(x, worker, step):
  return noise(x, worker, step) - 0.05


def under(control, tx):
  """Gives each worker the `control` of its index."""

  def update(updates, state, params):
    own = control(jax.lax.axis_index(AXIS))
    return tx.update(updates, state, params, control=own)

  return optax.GradientTransformation(tx.init, update)


def cyclic(step):
  """It falls to nearly 0 at the end of each round of 16 steps."""
  return RATE * (16 - step % 16) / 8


def spiked(step):
  """It is 0 in all but two steps of a round."""
  return 8 * RATE * (step % 16 < 2)


@pytest.mark.sampled
@pytest.mark.parametrize(
  'optimizer',
  [
    optax.adamw(cyclic, weight_decay=0.5),
    optax.inject_hyperparams(optax.adamw)(cyclic, weight_decay=0.5),
    optax.apply_if_finite(optax.adamw(cyclic, weight_decay=0.5), 1),
    optax.lion(cyclic, weight_decay=0.5),
    optax.MultiSteps(optax.adamw(4 * RATE, weight_decay=0.5), 4),
    optax.adamw(spiked, weight_decay=0.5),
    transforms.accumulate(optax.adamw(4 * RATE, weight_decay=0.5), 4),
  ],
  ids=['adamw', 'injected', 'guarded', 'lion', 'accumulated', 'spiked', 'ours'],
)
def test_the_weight_decay_is_that_of_dense_training(optimizer):
  start = jnp.full(SIZE, 10.0)
  found, dense = (
    10 - trained(tx, noise, start, count, 640)[0].mean()
    for tx, count in [(local_steps(optimizer, period=16), 8), (optimizer, 1)]
  )
  assert dense > 2.5 and 0.9 < found / dense < 1.15


@pytest.mark.parametrize('period', [32, 8])
@pytest.mark.parametrize('make', [optax.adam, optax.rmsprop])
def test_long_steps_get_no_gain_although_a_round_ends_with_a_short_one(
  make, period
):
  optimizer = make(lambda step: 0.05 * (1 - step % period / (period - 1)))

  def distance():
    tx = local_steps(optimizer, period=period, compressor=EXACT)
    return float(trained(tx, slope, jnp.zeros(SIZE), 8, 3 * period)[0].mean())

  with recipe.varied(largest_gain=1):
    without_gain = distance()
  assert distance() == pytest.approx(without_gain, rel=0.05)


@pytest.mark.sampled
@pytest.mark.parametrize('fault', ['inactive', 'no steps'])
def test_absent_workers_do_not_enter_the_measurement(fault):
  """The three workers that remain agree, so their steps need no gain."""

  def gradient(x, worker, step):
    return slope(x, jnp.where(worker < 3, 0, worker), step)

  def control(worker):
    if fault == 'inactive':
      return transforms.Control(active=worker < 3)
    return transforms.Control(steps=jnp.where(worker < 3, 8, 0))

  def model():
    tx = under(control, local_steps(optax.adam(RATE), compressor=EXACT))
    return trained(tx, gradient, jnp.zeros(SIZE), 8, 16)[0][0]

  with recipe.varied(largest_gain=1):
    expected = model()
  found = model()
  np.testing.assert_allclose(found, expected, atol=1e-3 * RATE)


@pytest.mark.sampled
@pytest.mark.parametrize(
  ('size', 'count'), [(14_000, 8), (14_000, 32), (10**6, 8)]
)
def test_the_ledger_counts_the_signs_and_they_add_little(size, count):
  x = jnp.zeros(size)
  tx, constant = (
    local_steps(optax.adam(RATE), period=1, gain=g) for g in ('auto', 1)
  )
  compiled = link_bytes(tx, x, count)
  assert 1 < compiled / link_bytes(constant, x, count) < 1.03
  workers = runtime.emulate(count)
  rows = workers.replicate(x)
  _, state = jax.jit(workers.spmd(tx.update))(
    rows, workers.init(tx, rows), rows
  )
  assert ledger.bytes_on_link(state)[0] == compiled


@pytest.mark.slow
def test_the_gain_of_many_workers_on_a_small_model_does_not_spike():
  """The gradients' correlation is 0.06, so each round should move about as far as the others."""
  direction = np.random.default_rng(1).normal(size=(24, 2048)).astype('f4')

  def gradient(x, worker, step):
    return noise(x, worker, step) + jnp.asarray(direction)[step] / 4

  tx = local_steps(optax.rmsprop(1e-5), period=1, compressor=EXACT)
  workers = runtime.emulate(128)
  train, x = trainer(tx, gradient, workers), jnp.zeros(2048)
  rows, models = workers.replicate((x, tx.init(x))), []
  for step in range(24):
    rows = train(rows, step, step + 1)
    models.append(rows[0][0])
  lengths = np.linalg.norm(np.diff(models, axis=0), axis=1)[10:]
  assert lengths.max() < 1.3 * lengths.min(), lengths


def test_a_server_still_names_its_limit():
  job = actors.Job(
    method=local_steps(optax.adamw(RATE)),
    params=np.zeros(64, 'f4'),
    loss=lambda x, batch, *_: jnp.mean((x - batch) ** 2),
    read=lambda shard, step, count: np.ones((count, 64), 'f4'),
    workers=2,
    batch_size=2,
  )
  with pytest.raises(
    ValueError, match='remove the policy, to run across sites'
  ):
    actors.train(job, simulation.bulk(), steps=8, pool=actors.Emulated(()))

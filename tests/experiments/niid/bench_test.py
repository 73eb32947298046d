"""The fast form of NIID-Bench computes what the plain form does, and resumes."""

import functools

import chex
import jax
import jax.flatten_util
import numpy as np
import optax
import pytest

from experiments import records
from experiments.niid import bench, lenet
from jax_dsgd.trainer.data import datasets, splits

RNG = np.random.default_rng(0)
IMAGES = RNG.random((40, 28, 28, 1), np.float32)
LABELS = np.arange(40, dtype=np.int32) % 4
PARAMS = jax.tree.map(
  lambda x: RNG.normal(0, 0.1, x.shape).astype(np.float32),
  jax.eval_shape(lenet.init, jax.random.key(0)),
)
SETTINGS = bench.Settings(
  clients=2, rounds=2, epochs=2, batch_size=4, weight_decay=0.1
)


def plain_lenet(params, x):
  window = (1, 2, 2, 1)
  for name in ('conv_0', 'conv_1'):
    x = jax.lax.conv_general_dilated(
      x,
      params[name]['kernel'],
      (1, 1),
      'VALID',
      dimension_numbers=('NHWC', 'HWIO', 'NHWC'),
    )
    x = jax.nn.relu(x + params[name]['bias'][None, None, None])
    x = jax.lax.reduce_window(x, -np.inf, jax.lax.max, window, window, 'VALID')
  x = x.reshape(len(x), -1)
  for name in ('dense_0', 'dense_1', 'dense_2'):
    logits = x @ params[name]['kernel'] + params[name]['bias'][None]
    x = jax.nn.relu(logits)
  return logits


@jax.jit
@jax.grad
def plain_gradient(params, images, labels):
  return optax.softmax_cross_entropy_with_integer_labels(
    plain_lenet(params, images), labels
  ).mean()


def plain_client(batches):
  """Returns the model after SGD as PyTorch defines it, on batches without padding."""
  params, unravel = jax.flatten_util.ravel_pytree(PARAMS)
  params = np.asarray(params)
  velocity = 0
  for batch in batches:
    rows = batch[batch >= 0]
    grads = plain_gradient(unravel(params), IMAGES[rows], LABELS[rows])
    grads = np.concatenate([np.ravel(x) for x in jax.tree.leaves(grads)])
    velocity = 0.9 * velocity + grads + SETTINGS.weight_decay * params
    params = params - 0.01 * velocity
  return params


def test_each_epoch_has_each_example_once():
  part = np.arange(10, 20)
  batches = bench.client_batches(part, SETTINGS, np.random.default_rng(0))
  first, second = batches.reshape(2, 12)
  assert sorted(first[:10]) == sorted(second[:10]) == part.tolist()
  assert (first != second).any()
  assert (batches[[2, 5], 2:] == -1).all()


@pytest.mark.slow
def test_a_round_is_fed_avg_with_plain_convolutions():
  parts = np.split(np.arange(14), [4])
  rng = np.random.default_rng(0)
  batches = [bench.client_batches(part, SETTINGS, rng) for part in parts]
  run_round = bench.round_function([4, 10], SETTINGS)
  params = run_round(PARAMS, (IMAGES, LABELS), batches)
  expected = np.average([plain_client(x) for x in batches], 0, weights=[4, 10])
  actual = np.concatenate([np.ravel(x) for x in jax.tree.leaves(params)])
  np.testing.assert_allclose(actual, expected, atol=1e-6)


@pytest.mark.slow
def test_the_initial_weights_fill_the_range_of_pytorch():
  params = jax.jit(lenet.init)(jax.random.key(0))
  for layer, fan_in in zip(
    params.values(), (25, 150, 256, 120, 84), strict=True
  ):
    assert 0.9 < np.abs(layer['kernel']).max() * fan_in**0.5 <= 1
    assert 0.3 < np.abs(layer['bias']).max() * fan_in**0.5 <= 1


@pytest.mark.slow
def test_an_interrupted_run_resumes_and_gives_a_result(tmp_path, monkeypatch):
  clients = np.zeros(40, np.int32)
  data = datasets.Dataset(
    'made', IMAGES, LABELS, IMAGES, LABELS, 10, clients, ('0',)
  )
  # One compilation for all runs, and a count of their rounds
  compiled = functools.cache(bench.round_function)
  calls = []

  def round_function(sizes, settings):
    def run_round(*args):
      calls.append(None)
      if len(calls) == 2:
        raise KeyboardInterrupt
      return compiled(tuple(sizes), settings)(*args)

    return run_round

  monkeypatch.setattr(bench, 'round_function', round_function)
  with pytest.raises(KeyboardInterrupt):
    bench.train(data, SETTINGS, 0, str(tmp_path / 'a'))
  resumed = bench.train(data, SETTINGS, 0, str(tmp_path / 'a'))
  assert len(calls) == 3
  whole = bench.train(data, SETTINGS, 0, str(tmp_path / 'b'))
  for name in ('params', 'accuracy'):
    chex.assert_trees_all_equal(resumed[name], whole[name])

  logits = jax.jit(plain_lenet)(whole['params'], (IMAGES + 1) / 2)
  accuracy = 100 * np.mean(np.asarray(logits).argmax(1) == LABELS)
  record = records.write('niid', folder=tmp_path, **bench.result({0: whole}))
  assert record.cell('fed_avg', 'last round') == pytest.approx([accuracy])


@pytest.mark.slow
def test_the_clients_have_the_sizes_of_the_reference():
  """One example more can add a batch of one to every epoch, so sizes must be exact."""
  try:
    data = datasets.fashion_mnist()
  except FileNotFoundError:
    pytest.skip('Fashion-MNIST is not installed')
  parts = splits.dirichlet(data, 10, alpha=0.5, capped=True, seed=42)
  sizes = [6370, 2405, 6357, 6470, 7449, 6873, 4416, 8072, 4399, 7189]
  assert [len(part) for part in parts] == sizes
  published = [6177, 8084, 6229, 6240, 6467, 5880, 6180, 7126, 3910, 3707]
  parts = bench.split(data, bench.Settings())
  assert [len(part) for part in parts] == published

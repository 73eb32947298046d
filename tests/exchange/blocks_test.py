"""The exchange over blocks: what it conserves, its bytes, and the size of its program."""

import functools
import re

import jax
import numpy as np
import optax
import pytest

import jax_dsgd as dsgd
from experiments.benchmarks import cpu_updates
from jax_dsgd import exchange, runtime
from jax_dsgd._internal import devices
from jax_dsgd.exchange import _block_layout
from jax_dsgd.transforms._methods import recipe, sampling

AXIS = 'workers'
CODES = {
  'signs': exchange.sign_code(4.0, 512),
  **{f'{x}_bits': exchange.level_code(x, 64) for x in (4, 8, 16)},
}
# Whole, padded, joined and empty leaves
SHAPES = [(3, 16384), (70001,), (), (0, 4), (5, 7), (1000,), (3, 16384), (64,)]


def leaves_of(shapes, workers):
  """Leaves that differ in scale, so that none may share a scale with another."""
  rng = np.random.default_rng(0)
  return [
    np.float32(100.0 ** (i % 4) * rng.normal(size=(workers, *x)))
    for i, x in enumerate(shapes)
  ]


def sent(code, tree, workers):
  channel = exchange.two_phase_blocks_channel(code, axis_name=AXIS)

  def send(x):
    delivery = channel.send(x, (), None, None)
    return delivery.received, delivery.lost

  return jax.device_get(jax.jit(workers.spmd(send))(tree))


@pytest.mark.sampled
@pytest.mark.parametrize('workers', [3, 2, 17])
@pytest.mark.parametrize('name', CODES)
def test_the_mean_and_the_errors_add_up_to_the_exact_mean(name, workers):
  tree = leaves_of(SHAPES, workers)
  tree[5][:] = 0
  means, errors = sent(CODES[name], tree, runtime.emulate(workers))
  most = {'signs': 1.6, '4_bits': 0.2, '8_bits': 0.012, '16_bits': 0.004}[name]
  for x, mean, error in zip(tree, means, errors, strict=True):
    np.testing.assert_array_equal(mean[1:], mean[:-1])
    size = np.abs(x).max(initial=0)
    found = mean[0] + error.mean(0)
    np.testing.assert_allclose(found, x.mean(0), rtol=0, atol=1e-6 * size)
    own = np.linalg.norm(x) / workers
    assert np.linalg.norm(mean[0] - x.mean(0)) <= most * own


@pytest.mark.parametrize('name', ['signs', '4_bits'])
def test_the_buckets_and_messages_of_gpus_change_no_number(name, monkeypatch):
  shapes = [(64,), (100,), *[(32768,), (2, 32768), (33000,)] * 8]
  tree = leaves_of(shapes, 2)
  workers = runtime.on_mesh(runtime.make_mesh(workers=2), AXIS)
  expected = sent(CODES[name], tree, workers)

  found = []
  original = _block_layout.messages_of

  def messages_of(*args):
    found.extend(original(*args))
    return found

  monkeypatch.setattr(devices, 'platform', lambda mesh=None: 'gpu')
  monkeypatch.setattr(_block_layout, '_LEAST_MESSAGE', 1)
  monkeypatch.setattr(_block_layout, 'messages_of', messages_of)
  results = sent(CODES[name], tree, workers)
  assert len(found) > 3 and any(x.parts > 1 for y in found for x in y)
  assert max(found[0][-1].leaves) > 20 and 0 in found[-1][0].leaves
  for x, y in zip(*map(jax.tree.leaves, (results, expected)), strict=True):
    np.testing.assert_allclose(x, y, rtol=0, atol=1e-6 * np.abs(y).max())


def test_a_block_of_tiny_entries_is_not_mistaken_for_nan():
  """A residual that decays passes through these sizes."""
  x = np.float32([[1, 0, -1, 0.5]] * 2)
  tree = [np.float32(size) * x for size in (1e-36, 1e-37, 2e-38)]
  for name in '4_bits', '8_bits':
    means, _ = sent(CODES[name], tree, runtime.emulate(2))
    for mean, own in zip(means, tree, strict=True):
      assert np.abs(mean - own).max() <= np.abs(own).max()


# The numbers of entries in the leaves of tiny models of the workloads
TINY = {
  'mlp': [64, 9216, 64, 4096, 10, 640],
  'regression': [64, 128, 64, 4096, 1, 64],
  'recommender': [12288, 12288, 16, 192, 1, 16],
  'cnn': [64, 3072, 13824, 16, 16, 48, 48, 32, 32, 10, 320],
  'lstm': [79, 2528, 5056, *[32, 1024, 2048] * 4],
  'residual': [10, 480, 6912, *[48] * 12, *[96, 4608, 4608] * 3],
}
# Their link bytes on eight workers in 0.7.0, which pooled small leaves
RELEASED = {
  'mlp': {'signs': 3241, '4_bits': 13062},
  'regression': {'signs': 1078, '4_bits': 4214},
  'recommender': {'signs': 5852, '4_bits': 22946},
  'cnn': {'signs': 4046, '4_bits': 16310},
  'lstm': {'signs': 4613, '4_bits': 18718},
  'residual': {'signs': 8260, '4_bits': 33558},
}


def link_bytes(channel, sizes, workers):
  found = []

  def send(tree):
    found.append(channel.send(tree, (), jax.random.key(0), 0).on_link)

  rows = [jax.ShapeDtypeStruct((workers, x), 'float32') for x in sizes]
  jax.eval_shape(jax.vmap(send, axis_name=AXIS), rows)
  return found[0]


@pytest.mark.parametrize('model', TINY)
@pytest.mark.parametrize('name', ['signs', '4_bits'])
def test_a_tiny_model_keeps_its_saving(name, model):
  channel = exchange.two_phase_blocks_channel(CODES[name], axis_name=AXIS)
  found = link_bytes(channel, TINY[model], workers=8)
  assert 0.95 < found / RELEASED[model][name] < 1.02


@functools.cache
def distinct_kernels(name, depth):
  """The different fusions in a CPU's program, which compiles equal ones once."""
  workers = runtime.on_mesh(runtime.make_mesh(workers=2), AXIS)
  tx = cpu_updates.method(name)
  shapes = [(256, 128), (128,), (3,)] * depth
  rows = workers.place([jax.ShapeDtypeStruct((2, *x), 'f4') for x in shapes])
  update = jax.jit(workers.spmd(tx.update))
  text = update.lower(rows, workers.init(tx, rows), rows).compile().as_text()
  bodies = re.findall(
    r'^%\S*(?:fused|wrapped).*?\{\n(.*?)^\}', text, re.M | re.S
  )
  return len({re.sub(r'%[\w.-]+|metadata=\{.*?\}', '', x) for x in bodies})


@pytest.mark.sampled
@pytest.mark.parametrize(
  'name',
  [
    'error_feedback',
    'quantized_all_reduce',
    'local_steps',
    'sign_momentum',
    'gossip',
  ],
)
def test_equal_leaves_share_their_kernels(name):
  # XLA fuses a stack of up to eight leaves with the kernels that compute them.
  few, many = (distinct_kernels(name, depth) for depth in (9, 17))
  assert few > 20 and many - few < 8  # Each further layer adds less than one.


def test_a_sample_takes_eight_leaves_and_keeps_its_stored_length():
  tree = [np.zeros(x, 'f4') for x in cpu_updates.gpt()]
  counts = np.array(sampling.sample_counts(tree, recipe.DEFAULT))
  assert np.count_nonzero(counts) == 8 and counts.sum() == 512
  assert len({x.shape for x, n in zip(tree, counts, strict=True) if n}) >= 4
  assert sampling.sample_entries([np.ones(4)] * 100).size == 400
  tx = dsgd.error_feedback(optax.adam(0.1), axis_name=AXIS)
  offsets = optax.tree.get(jax.eval_shape(tx.init, tree), 'offsets')
  assert offsets.shape == (2, 554)  # as in 0.7.0

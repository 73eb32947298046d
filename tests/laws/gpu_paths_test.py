"""What is traced for GPUs gives the numbers of the other platforms, here on CPUs."""

import dataclasses

import jax
import numpy as np
import optax
import pytest

import jax_dsgd
from jax_dsgd import algorithms, collectives, compressors, runtime
from jax_dsgd._internal import buffers, devices
from jax_dsgd._internal.optimizers.introspection import TracedOptimizer
from jax_dsgd.collectives import _buckets
from jax_dsgd.compressors import _tree
from jax_dsgd.trainer.models.language import head
from jax_dsgd.transforms._methods import signs
from tests.laws import sites_test
from tests.laws.algorithms_test import AXIS, ROWS
from tests.laws.methods_test import METHODS
from tests.laws.transforms_test import (
  COMMUNICATING,
  W,
  assert_close,
  random_tree,
)

STEPS = 5


@pytest.fixture
def for_gpus(monkeypatch):
  """Traces a function as for GPUs, on which every leaf counts as large."""

  def call(function):
    with monkeypatch.context() as patch:
      patch.setattr(devices, 'platform', lambda mesh=None: 'gpu')
      patch.setattr(_buckets, '_LEAST_BYTES', 1)
      patch.setattr(_tree, '_LARGE', 1)
      patch.setattr(buffers, '_LARGE', 1)
      return function()

  return call


def on_a_mesh():
  return runtime.on_mesh(runtime.make_mesh(workers=W), AXIS)


@pytest.mark.sampled
@pytest.mark.pairs
@pytest.mark.parametrize('name', COMMUNICATING)
def test_a_transform_gives_the_same_numbers(name, run, for_gpus):
  def train():
    tx = COMMUNICATING[name][1](W)
    return run(tx, on_a_mesh(), random_tree(W, seed=1), random_tree(STEPS, W))

  assert_close(for_gpus(train), train())


@pytest.mark.parametrize(
  'make',
  [
    lambda: algorithms.demo(0.1, axis_name=AXIS),
    lambda: algorithms.streaming_diloco(
      optax.adam(0.1), 4, axis_name=AXIS, fragments=2
    ),
  ],
  ids=['demo', 'streaming_diloco'],
)
@pytest.mark.parametrize('is_emulated', [False, True])
def test_a_method_with_a_path_of_its_own_gives_the_same_numbers(
  make, is_emulated, run, for_gpus
):
  def train():
    workers = runtime.emulate(W) if is_emulated else on_a_mesh()
    gradients = random_tree(9, W)
    for x in gradients.values():
      x[:, 0] = 0  # This worker sends nothing.
    params = jax.tree.map(np.zeros_like, random_tree(W))
    return run(make(), workers, params, gradients)

  assert_close(for_gpus(train), train())


@pytest.mark.sampled
@pytest.mark.pairs
@pytest.mark.parametrize('name', [*COMMUNICATING, *METHODS])
def test_stacks_of_equal_matrices_change_no_number(name, run, for_gpus):
  def tree(*rows, seed):
    rng = np.random.default_rng(seed)
    # Leaves differ in scale, so that a stack must not share one.
    return {
      f'kernel_{i}': (1 + i) * rng.normal(size=(*rows, 4, 6)).astype('f')
      for i in range(4)
    }

  def train():
    is_method = name in METHODS
    tx = (
      METHODS[name](optax.sgd(0.1, 0.5))
      if is_method
      else COMMUNICATING[name][1](W)
    )
    return run(tx, on_a_mesh(), tree(W, seed=1), tree(8, W, seed=0))

  assert_close(for_gpus(train), train())


@pytest.mark.sampled
@pytest.mark.parametrize('dtype', [None, 'bfloat16'])
@pytest.mark.parametrize(
  'name', ['quantized_all_reduce', 'error_feedback', 'local_steps']
)
def test_the_barriers_that_save_memory_change_no_number(
  name, dtype, run, for_gpus
):
  def train():
    adamw = optax.chain(optax.clip_by_global_norm(1.0), optax.adamw(0.01))
    tx = getattr(jax_dsgd, name)(adamw, axis_name=AXIS, state_dtype=dtype)
    return run(tx, on_a_mesh(), random_tree(W, seed=1), random_tree(9, W))[0]

  assert_close(for_gpus(train), train())


@pytest.mark.sampled
@pytest.mark.parametrize('inner', ['quantized_all_reduce', 'error_feedback'])
def test_they_change_nothing_that_an_outer_method_finds(inner, for_gpus):
  def described():
    adamw = optax.chain(optax.clip_by_global_norm(1.0), optax.adamw(0.01))
    tx, found = getattr(jax_dsgd, inner)(adamw, axis_name=AXIS), []

    def trace(x):
      traced = TracedOptimizer(tx, x, tx.init(x), x, {})
      traits = [
        dataclasses.replace(y, factors=())
        for y in jax.tree.leaves(traced.traits)
      ]
      found.append((traits, list(map(bool, traced.clipping))))

    jax.make_jaxpr(trace, axis_env=[(AXIS, W)])(random_tree())
    return found

  assert for_gpus(described) == described()


@pytest.mark.parametrize(
  'name', ['quantized_all_reduce', 'error_feedback', 'local_steps']
)
def test_nor_what_is_known_to_be_equal_on_all_workers(name, for_gpus):
  def own_parts():
    tx, found = getattr(jax_dsgd, name)(optax.adamw(0.01), axis_name=AXIS), []
    trace = on_a_mesh().spmd(
      lambda x: found.append(collectives.own_parts(tx, x, AXIS))
    )
    jax.eval_shape(trace, random_tree(W))
    return jax.tree.leaves(found)

  expected = own_parts()
  assert for_gpus(own_parts) == expected and not all(expected)


@pytest.mark.slow
@pytest.mark.parametrize(
  'name', ['demo', 'streaming_diloco', 'sparse_loco', 'local_steps']
)
def test_sites_with_gpus_give_the_same_numbers(name, for_gpus):
  if name in METHODS:
    job = sites_test.job_of(METHODS[name](optax.adamw(0.01)))
  else:
    row = ROWS[name]
    job = sites_test.job_of(row.make(0.01, axis_name=AXIS, **row.in_short))
  expected = sites_test.rows_across_sites(job)
  assert_close(for_gpus(lambda: sites_test.rows_across_sites(job)), expected)


@pytest.mark.parametrize('shape', [(), (70,), (64, 128), (3, 50, 130)])
@pytest.mark.parametrize(
  'compressor',
  [compressors.top_k(0.1), compressors.block_top_k(0.1, block=32)],
  ids=repr,
)
def test_an_error_in_place_is_the_difference(compressor, shape, for_gpus):
  rng = np.random.default_rng(0)
  tree = [rng.normal(size=shape).astype(np.float32) for _ in range(2)]
  coder = compressors.for_tree(compressor, tree, jax.random.key(0))
  payloads, errors = for_gpus(lambda: jax.jit(coder.encode_with_error)(tree))
  for x, sent, error in zip(tree, coder.decode(payloads), errors, strict=True):
    assert np.any(sent)
    np.testing.assert_array_equal(error, x - sent)


def test_buckets_keep_payloads_whole_and_send_the_last_first():
  payload = {'codes': np.zeros(1 << 18, 'u1'), 'scales': np.zeros(4, 'f')}
  tree = ([payload] * 3, np.float32(1))
  assert _buckets._last_first(tree) == [[5, 4], [3, 2], [6, 1, 0]]


@pytest.mark.slow
@pytest.mark.parametrize('most_logits', [2**26, 64])
def test_a_sharded_output_layer_has_the_same_gradient(
  most_logits, for_gpus, monkeypatch
):
  monkeypatch.setattr(head, '_LOGITS_PER_CHUNK', most_logits)
  rng = np.random.default_rng(0)
  shapes = (2, 4, 8, 6), (2, 12, 6)
  arguments = [rng.normal(size=x).astype(np.float32) for x in shapes]
  arguments.append(rng.integers(0, 12, (2, 4, 8)))
  workers = runtime.on_mesh(runtime.make_mesh(workers=2, model=4), AXIS)

  def gradients():
    gradient = jax.grad(lambda *x: head.cross_entropy(*x).sum(), (0, 1))
    return workers.spmd(gradient)(*arguments)

  assert_close(for_gpus(gradients), gradients(), atol=1e-5)


@pytest.mark.sampled
@pytest.mark.parametrize(
  ('group', 'size'), [(1, 4096), (32, 4096), (1, 200), (1, 5000)]
)
def test_rotated_signs_decode_to_the_same_bits(group, size, for_gpus):
  coder, key = signs.block_signs(group), jax.random.key(1)
  noise = np.random.default_rng(0).standard_normal((4, size), 'f4')
  sparse = noise * (np.arange(size) < np.array([[1], [2], [256], [size]]))
  payloads = jax.jit(jax.vmap(lambda x: coder.encode(key, x)))(sparse)

  def decoded():
    return jax.jit(jax.vmap(lambda x: coder.decode(x, noise[0], key)))(payloads)

  np.testing.assert_array_equal(for_gpus(decoded), decoded())

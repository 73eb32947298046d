"""The anchor and outer state in host memory: same numbers, checkpoints, and TPU programs."""

import importlib.util
import re

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from jax_dsgd import (
  algorithms,
  checkpoint,
  compressors,
  ledger,
  memories,
  runtime,
  transforms,
)
from jax_dsgd.trainer.aot import pods

AXIS = 'workers'
PERIOD = 4
INNER = optax.sgd(0.125, momentum=0.5)
DILOCO = algorithms.diloco(INNER, PERIOD, axis_name=AXIS)
SIGNS = transforms.compressed_mean(
  compressors.scaled_sign(), axis_name=AXIS, memory=memories.residual()
)
METHODS = {
  'diloco': DILOCO,
  'signs': algorithms.diloco(INNER, PERIOD, axis_name=AXIS, mean=SIGNS),
  'streaming': transforms.local_steps(
    INNER,
    optax.chain(transforms.mean_over(AXIS), optax.sgd(0.5, momentum=0.5)),
    PERIOD,
    delay=1,
    phases=lambda name, _: [1] if name == 'kernel/0' else [3],
    stacked='kernel',
  ),
}
SPECS = {'kernel': jax.P(None, None, 'model'), 'bias': jax.P()}


def make_workers(kind, count=2):
  if kind == 'explicit':
    return runtime.on_mesh(jax.make_mesh((count,), (AXIS,)), AXIS)
  return runtime.on_mesh(runtime.make_mesh(workers=count, model=2), AXIS)


def start(workers, tx, offload, specs=None, dtype='float32'):
  kernel = np.random.default_rng(0).normal(size=(2, 32, 64))
  params = {'kernel': kernel.astype(dtype), 'bias': np.ones(3, dtype)}
  params = workers.replicate(params, specs)
  return params, workers.init(tx, params, offload=offload)


def round_function(workers, tx, whole, steps=PERIOD):
  def step(carry, _, **extra):
    params, state = carry
    gradients = jax.tree.map(lambda x: x - jax.lax.axis_index(AXIS), params)
    updates, state = tx.update(gradients, state, params, **extra)
    return (optax.apply_updates(params, updates), state), None

  def run(carry):
    if whole:
      return runtime.one_round(step)(carry, None)[0]
    return jax.lax.scan(step, carry, length=steps, unroll=steps == 1)[0]

  return jax.jit(workers.spmd(run), donate_argnums=0)


def on_host(tree):
  return [
    x for x in jax.tree.leaves(tree) if x.sharding.memory_kind == 'pinned_host'
  ]


@pytest.mark.sampled
@pytest.mark.parametrize(
  ('method', 'kind', 'whole', 'dtype', 'copies'),
  [
    ('diloco', 'mesh', False, 'float32', 2),
    ('diloco', 'explicit', True, 'bfloat16', 2),
    ('streaming', 'mesh', False, 'float32', 3),
    ('streaming', 'mesh', True, 'float32', 3),
    ('signs', 'per_shard', True, 'float32', 3),
  ],
)
def test_the_numbers_are_the_same(method, kind, whole, dtype, copies):
  workers = make_workers(kind)
  tx = METHODS[method]
  specs = SPECS if kind in ('mesh', 'per_shard') else None
  if kind == 'per_shard':
    tx = workers.per_shard(tx, specs)
  run = round_function(workers, tx, whole)
  expected = run(run(start(workers, tx, False, specs, dtype)))
  found = run(run(start(workers, tx, True, specs, dtype)))
  chex.assert_trees_all_close(
    *jax.device_get((found[0], expected[0])), atol=1e-6
  )
  np.testing.assert_array_equal(
    ledger.bytes_sent(found), ledger.bytes_sent(expected)
  )
  assert sum(x.size for x in on_host(found)) == copies * found[0]['kernel'].size


@pytest.mark.slow
def test_a_checkpoint_opens_in_either_memory(tmp_path):
  workers = make_workers('mesh')
  run = round_function(workers, DILOCO, True)
  carry = run(start(workers, DILOCO, True))
  with checkpoint.Checkpoints(tmp_path) as checkpoints:
    checkpoints.save(PERIOD, carry)
    expected = jax.device_get(run(carry))
    for offload in (True, False):
      found = run(checkpoints.restore(start(workers, DILOCO, offload)))
      assert len(on_host(found)) == 2 * offload
      # XLA fuses the two programs differently.
      atol = 0 if offload else 1e-6
      chex.assert_trees_all_close(
        jax.device_get(found), expected, rtol=0, atol=atol
      )

    more = make_workers('mesh', 4)
    resized = checkpoints.restore(start(more, DILOCO, True), resize=True)
    assert len(on_host(round_function(more, DILOCO, True)(resized))) == 2


def test_what_cannot_be_offloaded_raises():
  with pytest.raises(ValueError, match='needs a method with the anchor'):
    start(make_workers('mesh'), INNER, True)
  with pytest.raises(ValueError, match='inside jax.jit'):
    jax.jit(lambda: start(make_workers('mesh'), DILOCO, True))()
  with pytest.raises(ValueError, match='emulated workers'):
    start(runtime.emulate(2), DILOCO, True)


@pytest.mark.aot
@pytest.mark.slow
@pytest.mark.skipif(
  importlib.util.find_spec('libtpu') is None, reason='libtpu is missing'
)
@pytest.mark.parametrize('whole', [False, True])
def test_a_tpu_holds_only_the_state_of_adamw(whole):
  chips = pods.devices('v5e:2x2', 1)
  workers = runtime.on_mesh(runtime.make_mesh(devices=chips, workers=4), AXIS)
  # With an odd side, a row and its leaf have different layouts.
  params = workers.place(jax.ShapeDtypeStruct((4, 257, 768), jnp.float32))
  tx = algorithms.diloco(optax.adamw(0.1), PERIOD, axis_name=AXIS)
  carry = (params, workers.init(tx, params, offload=True))
  compiled = round_function(workers, tx, whole, steps=1).lower(carry).compile()
  memory = compiled.memory_analysis()
  model = 4 * 257 * 768
  assert memory.argument_size_in_bytes == pytest.approx(3 * model, rel=0.01)
  assert memory.host_alias_size_in_bytes == pytest.approx(2 * model, rel=0.01)

  # Only the synchronization copies from or to the host, S(5).
  computations = compiled.as_text().split('\n\n')
  (copying,) = (
    x for x in computations if re.search(r'S\(5\).* copy-start\(', x)
  )
  assert 'all-reduce(' in copying
  assert 'ENTRY' not in copying

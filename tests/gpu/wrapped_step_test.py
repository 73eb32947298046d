"""A wrapped step, compiled for two hosts with four GPUs each."""

import jax
import jax.numpy as jnp
import optax
import pytest

from jax_dsgd import runtime, transforms
from jax_dsgd.trainer.aot import gpus, pods
from tests.laws.methods_test import METHODS
from tests.runtime.wrapped_step_test import step_of


def loss(params, tokens):
  x = params['table'][tokens]
  return jnp.mean(jnp.tanh(x @ params['kernel']) ** 2)


@pytest.mark.slow
@pytest.mark.parametrize('name', METHODS)
def test_hosts_send_what_the_ledger_counts(name):
  mesh = runtime.make_mesh(workers=2, fsdp=4, devices=pods.devices('h100:4', 2))
  workers = runtime.on_mesh(mesh, 'workers')
  sharded = jax.NamedSharding(mesh, jax.P('fsdp'))
  kernel = jax.ShapeDtypeStruct((512, 512), jnp.float32, sharding=sharded)
  params = {'table': kernel, 'kernel': kernel}
  tx = workers.wrap_optimizer(METHODS[name](optax.adamw(0.01)), specs=sharded)
  state = jax.eval_shape(tx.init, params)
  pinned = workers.shard_rows((sharded, None), (params, state))
  by_example = jax.NamedSharding(mesh, jax.P(('workers', 'fsdp')))
  step = jax.jit(
    workers.wrap_step(step_of(tx, loss)),
    in_shardings=(*pinned, by_example),
    out_shardings=(*pinned, ()),
  )
  tokens = jax.ShapeDtypeStruct((16, 32), jnp.int32)
  audit = runtime.Audit.of(step.lower(params, state, tokens), 'workers')
  assert audit.between == pytest.approx(audit.ledger, rel=0.05)
  assert sum(audit.between) and audit.inside.step
  assert audit.dense == 2 * 4 * 512**2


@pytest.mark.slow
@pytest.mark.parametrize('is_mapped', [False, True])
@pytest.mark.parametrize('shards', [1, 4])
def test_cudnn_attends_to_each_example_once(shards, is_mapped):
  devices = pods.devices('h100:4', 2)
  mesh = runtime.make_mesh(workers=8 // shards, fsdp=shards, devices=devices)
  workers = runtime.on_mesh(mesh, 'workers')
  by_example = jax.P(('workers', 'fsdp'))

  def attend(x):
    return jax.nn.dot_product_attention(
      x, x, x, is_causal=True, implementation='cudnn'
    )

  if is_mapped:
    specs = {'in_specs': by_example, 'out_specs': by_example}
    attend = jax.shard_map(attend, mesh=mesh, **specs, check_vma=False)

  def loss(kernel, batch):
    x = (batch @ kernel).astype(jnp.bfloat16).reshape(-1, 128, 2, 64)
    return attend(x).astype(jnp.float32).mean()

  tx = workers.wrap_optimizer(
    optax.chain(transforms.mean_over('workers'), optax.sgd(0.1))
  )
  kernel = jax.ShapeDtypeStruct((128, 128), jnp.float32)
  batch = jax.ShapeDtypeStruct(
    (24, 128, 128), jnp.float32, sharding=jax.NamedSharding(mesh, by_example)
  )
  with gpus.with_cudnn(gpus.GPUS['h100']):
    step = jax.jit(workers.wrap_step(step_of(tx, loss)))
    lowered = step.lower(kernel, jax.eval_shape(tx.init, kernel), batch)
  calls = [x for x in lowered.compile().as_text().splitlines() if 'fmha' in x]
  calls = [x for x in calls if 'custom-call(' in x]
  assert len(calls) == 2 and all('bf16[3,' in x for x in calls)

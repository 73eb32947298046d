"""A wrapped step, compiled for two hosts with four GPUs each."""

import jax
import jax.numpy as jnp
import optax
import pytest

from jax_dsgd import runtime
from jax_dsgd.trainer.aot import pods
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

"""An Equinox MLP whose step constrains its model and state, and returns no metric."""

import pathlib

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import optax

from tests.programs.one_jit import shared


def loss_fn(model, x, y):
  return jnp.mean((jax.vmap(model)(x) - y) ** 2)


def main(workdir, steps, inside, dropout):
  del dropout
  mesh = shared.mesh(batch=4, other=inside)
  replicated = jax.NamedSharding(mesh, jax.P())
  by_example = jax.NamedSharding(mesh, jax.P(('batch', 'other')))
  tx = optax.adam(0.003, eps=1e-4)

  def train_step(model, opt_state, x, y):
    model, opt_state = eqx.filter_shard((model, opt_state), replicated)
    x, y = eqx.filter_shard((x, y), by_example)
    grads = eqx.filter_grad(loss_fn)(model, x, y)
    updates, opt_state = tx.update(grads, opt_state)
    model = eqx.apply_updates(model, updates)
    return eqx.filter_shard((model, opt_state), replicated)

  step_fn = eqx.filter_jit(train_step, donate='all')
  model = eqx.nn.MLP(64, 64, 256, 1, key=jax.random.key(0))
  state = model, tx.init(eqx.filter(model, eqx.is_inexact_array))
  start = 0
  for path in pathlib.Path(workdir).glob('*.eqx'):
    start, state = int(path.stem), eqx.tree_deserialise_leaves(path, state)
  state = eqx.filter_shard(state, replicated)

  def batch(step):
    x = np.random.default_rng(step).normal(size=(16, 64)).astype(np.float32)
    return eqx.filter_shard((x, np.sin(x)), by_example)

  for step in range(start, steps):
    state = jax.block_until_ready(step_fn(*state, *batch(step)))
  eqx.tree_serialise_leaves(f'{workdir}/{steps}.eqx', state)
  metrics = {'loss': loss_fn(state[0], *batch(0))}
  lowered = step_fn.lower(*state, *batch(0)).lowered
  return eqx.filter(state[0], eqx.is_array), metrics, lowered

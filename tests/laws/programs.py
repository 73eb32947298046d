"""A small program with one `jit`. All its parameters have a first axis of 4, as if of workers."""

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import nnx
from flax.training.train_state import TrainState

import jax_dsgd as dsgd
from jax_dsgd.trainer.config import base

METHODS = base.CALLS
ADAM = optax.adam(optax.linear_schedule(0.05, 0.01, 20))
BATCH = np.random.default_rng(0).normal(size=(16, 4)).astype(np.float32)


def method(name, optimizer=ADAM, **options):
  return getattr(dsgd, name)(optimizer, axis_name='data', **options)


def on_mesh(count, **inner):
  mesh = dsgd.runtime.make_mesh(data=count, **inner)
  return dsgd.runtime.on_mesh(mesh, 'data')


def params():
  return {'b': jnp.arange(4.0), 'w': jnp.sin(jnp.arange(32.0)).reshape(4, 8)}


def create(tx):
  return TrainState.create(apply_fn=None, params=params(), tx=tx)


def loss(params, x):
  return jnp.mean(((x + params['b'][None]) @ params['w']) ** 2)


def train(state, steps):
  def step(state, x):
    return state.apply_gradients(grads=jax.grad(loss)(state.params, x))

  workers = getattr(state.tx, 'workers', None)
  step = jax.jit(workers.wrap_step(step, batch='x') if workers else step)
  for _ in range(steps):
    state = jax.block_until_ready(step(state, BATCH))
  return state


def mean_model(state):
  return jax.device_get(state.tx.mean_model(state.params, state.opt_state))


def create_nnx(tx, model=None):
  model = model or nnx.Linear(4, 8, rngs=nnx.Rngs(0))
  return model, nnx.Optimizer(model, tx, wrt=nnx.Param)


def train_nnx(model, optimizer, steps):
  def step(model, optimizer, x):
    optimizer.update(model, nnx.grad(lambda m: jnp.mean(m(x) ** 2))(model))

  workers = getattr(optimizer.tx, 'workers', None)
  step = nnx.jit(workers.wrap_step(step, batch='x') if workers else step)
  for _ in range(steps):
    step(model, optimizer, BATCH)
    jax.block_until_ready(model)


def assert_close(x, y, atol=0.0, rtol=0.0):
  chex.assert_trees_all_close(*jax.device_get((x, y)), atol=atol, rtol=rtol)

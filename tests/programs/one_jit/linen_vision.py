"""An image classifier that replicates its whole state, and reads its step from the optimizer.

It loads its weights after the optimizer's `init`, as programs for fine-tuning do.
"""

import jax
import numpy as np
import optax
from flax import linen as nn

from tests.programs.one_jit import shared


class Model(nn.Module):
  dropout: float

  @nn.compact
  def __call__(self, images):
    x = nn.Conv(128, (4, 4), strides=4)(images)
    x += nn.Dense(128)(nn.gelu(nn.Dense(128)(nn.LayerNorm()(x))))
    x = nn.Dropout(self.dropout, deterministic=False)(x.mean((1, 2)))
    return nn.Dense(10)(x)


def step_of(opt_state):
  def is_schedule(node):
    return isinstance(node, optax.ScaleByScheduleState)

  return next(
    filter(is_schedule, jax.tree.leaves(opt_state, is_schedule))
  ).count


def batch_of(step):
  images = np.random.default_rng(step).normal(size=(16, 8, 8, 3))
  labels = images.reshape(16, -1)[:, :10].argmax(1)
  return {'image': np.float32(images), 'label': np.int32(labels)}


def main(workdir, steps, inside, dropout):
  mesh = shared.mesh(data=4, other=inside)
  replicated = jax.NamedSharding(mesh, jax.P())
  model = Model(dropout)
  tx = optax.adamw(optax.cosine_decay_schedule(0.003, 20), eps=1e-4)

  def init(seed):
    params = model.init(jax.random.key(seed), batch_of(0)['image'])
    return {'params': params, 'opt': tx.init(params)}

  def update_fn(state, key, batch):
    key = jax.random.fold_in(key, step_of(state['opt']))

    def loss_fn(params):
      logits = model.apply(params, batch['image'], rngs=key)
      labels = batch['label']
      return optax.softmax_cross_entropy_with_integer_labels(
        logits, labels
      ).mean()

    loss, grads = jax.value_and_grad(loss_fn)(state['params'])
    updates, opt = tx.update(grads, state['opt'], state['params'])
    params = optax.apply_updates(state['params'], updates)
    metrics = {'loss': loss, 'norm': optax.tree.norm(params)}
    return {'params': params, 'opt': opt}, metrics

  shardings = replicated
  step_fn = jax.jit(
    update_fn,
    donate_argnums=0,
    out_shardings=(shardings, replicated),
  )
  create = jax.jit(init, out_shardings=shardings)
  state = create(0) | {'params': create(1)['params']}
  start, state = shared.resumed(workdir, state)
  for step in range(start, steps):
    batch = jax.device_put(
      batch_of(step), jax.NamedSharding(mesh, jax.P('data'))
    )
    state, metrics = jax.block_until_ready(
      step_fn(state, jax.random.key(1), batch)
    )
  shared.save(workdir, steps, state)
  return (
    state['params'],
    metrics,
    step_fn.lower(state, jax.random.key(1), batch),
  )

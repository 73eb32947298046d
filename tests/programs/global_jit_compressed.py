"""Trains a perceptron in plain JAX: one jit, one copy of the parameters, a sharded batch."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.sharding import NamedSharding, PartitionSpec

import jax_dsgd as dsgd

BATCH = 256
STEPS = 120


def init(key):
  keys = jax.random.split(key)
  return {
    'hidden': jax.random.normal(keys[0], (32, 128)) / 32**0.5,
    'output': jax.random.normal(keys[1], (128, 10)) / 128**0.5,
  }


def loss_fn(params, batch):
  images, labels = batch
  logits = jnp.tanh(images @ params['hidden']) @ params['output']
  losses = optax.softmax_cross_entropy_with_integer_labels(logits, labels)
  return losses.mean()


def batches(seed=0):
  """Yields images whose labels a fixed linear map decides."""
  generator = np.random.default_rng(seed)
  teacher = generator.normal(size=(32, 10))
  while True:
    images = generator.normal(size=(BATCH, 32)).astype(np.float32)
    yield images, (images @ teacher).argmax(-1)


def main():
  mesh = dsgd.runtime.make_mesh(data=jax.device_count())
  jax.set_mesh(mesh)
  params = jax.device_put(
    init(jax.random.key(0)), NamedSharding(mesh, PartitionSpec())
  )
  workers = dsgd.runtime.on_mesh(mesh, 'data')
  mean = dsgd.transforms.compressed_mean(
    dsgd.compressors.scaled_blocks(bits=4),
    axis_name='data',
    memory=dsgd.memories.residual(),
  )
  tx = optax.chain(workers.reduce(mean), optax.adamw(3e-3))
  opt_state = tx.init(params)

  @jax.jit
  def train_step(params, opt_state, batch):
    loss, gradients = workers.value_and_grad(loss_fn)(params, batch)
    updates, opt_state = tx.update(gradients, opt_state, params)
    return optax.apply_updates(params, updates), opt_state, loss

  sharded = NamedSharding(mesh, PartitionSpec('data'))
  for step, batch in zip(range(STEPS), batches(), strict=False):
    batch = jax.device_put(batch, sharded)
    params, opt_state, loss = train_step(params, opt_state, batch)
    jax.block_until_ready(loss)  # for virtual devices
    if step % 40 == 39:
      print(f'step {step + 1}: loss {loss:.3f}')
  return float(loss), train_step, (params, opt_state, batch)


if __name__ == '__main__':
  main()

"""Trains a Flax NNX model with batch normalization on a batch that is sharded over a mesh."""

import jax
import numpy as np
import optax
from flax import nnx
from jax.sharding import NamedSharding, PartitionSpec

import jax_dsgd as dsgd

BATCH = 256
STEPS = 120


class Model(nnx.Module):
  """A perceptron with batch normalization."""

  def __init__(self, rngs):
    self.hidden = nnx.Linear(32, 128, rngs=rngs)
    self.norm = nnx.BatchNorm(128, rngs=rngs)
    self.output = nnx.Linear(128, 10, rngs=rngs)

  def __call__(self, images):
    return self.output(nnx.relu(self.norm(self.hidden(images))))


def batches(seed=0):
  """Yields images whose labels a fixed linear map decides."""
  generator = np.random.default_rng(seed)
  teacher = generator.normal(size=(32, 10))
  while True:
    images = generator.normal(size=(BATCH, 32)).astype(np.float32)
    yield images, (images @ teacher).argmax(-1)


def main():
  mesh = jax.sharding.Mesh(jax.devices(), ('data',))
  jax.set_mesh(mesh)
  graphdef, params, stats = nnx.split(Model(nnx.Rngs(0)), nnx.Param, ...)
  workers = dsgd.runtime.on_mesh(mesh, 'data')
  signs, memory = dsgd.compressors.scaled_sign(), dsgd.memories.residual()
  mean = dsgd.transforms.compressed_mean(signs, axis_name='data', memory=memory)
  tx = workers.reduce(optax.chain(optax.adamw(3e-3), mean))
  opt_state = tx.init(params)

  def loss_fn(params, batch, stats):
    images, labels = batch
    model = nnx.merge(graphdef, params, stats, copy=True)
    losses = optax.softmax_cross_entropy_with_integer_labels(
      model(images), labels
    )
    return losses.mean(), nnx.state(model, nnx.BatchStat)

  @jax.jit
  def train_step(params, opt_state, batch, stats):
    gradient = workers.value_and_grad(loss_fn, has_aux=True)
    (loss, stats), gradients = gradient(params, batch, stats)
    updates, opt_state = tx.update(gradients, opt_state, params)
    stats = dsgd.runtime.average(stats)
    return optax.apply_updates(params, updates), opt_state, loss, stats

  sharded = NamedSharding(mesh, PartitionSpec('data'))
  for step, batch in zip(range(STEPS), batches(), strict=False):
    batch = jax.device_put(batch, sharded)
    params, opt_state, loss, stats = train_step(params, opt_state, batch, stats)
    jax.block_until_ready(loss)  # for virtual devices
    if step % 40 == 39:
      print(f'step {step + 1}: loss {loss:.3f}')
  return float(loss), train_step, (params, opt_state, batch, stats)


if __name__ == '__main__':
  main()

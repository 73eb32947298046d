"""A user's script, the same on every site: `own_loop.py ADDRESS SITE METHOD PAUSE_FILE`."""

import pathlib
import sys
import time

import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import nnx

import jax_dsgd as dsgd

STEPS = 300


class Model(nnx.Module):
  def __init__(self, rngs):
    self.embed = nnx.Embed(32, 16, rngs=rngs)
    self.drop = nnx.Dropout(0.1, rngs=rngs)
    self.out = nnx.Linear(16, 32, use_bias=False, rngs=rngs)

  def __call__(self, x):
    return self.out(self.drop(self.embed(x)))


def read(i):
  random = np.random.default_rng(i)
  x = random.integers(32, size=(24, 8), dtype=np.int32)
  mask = np.arange(8) < random.integers(1, 2 + np.arange(24) // 4)[:, None]
  return x, (5 * x + 1) % 32, mask.astype(np.float32)


def main(address, site, name, pause):
  workers = dsgd.runtime.emulate(2)
  if address != 'emulate':
    workers = dsgd.runtime.across_sites(address, site=int(site), count=2)
  adam = optax.adam(lambda count: 0.02 / (1 + count / 50))
  method = optax.chain(dsgd.transforms.mean_over('workers'), adam)
  if name != 'dense':
    method = getattr(dsgd, name)(adam, axis_name='workers')

  @workers.wrap_step(donate=('model', 'optimizer'))
  def step(model, optimizer, checksum, i, batch):
    x, y, mask = batch

    def loss_of(model):
      losses = optax.softmax_cross_entropy_with_integer_labels(model(x), y)
      return (losses * mask).sum() / mask.sum()

    loss, grads = nnx.value_and_grad(loss_of)(model)
    optimizer.update(model, grads)
    return loss, 3 * checksum % 10007 + i  # Each step is taken once, in order.

  model, checksum = Model(nnx.Rngs(0)), jnp.int32(0)
  optimizer = nnx.Optimizer(
    model, workers.wrap_optimizer(method), wrt=nnx.Param
  )
  for i in workers.steps(STEPS):
    loss, checksum = step(model, optimizer, checksum, i, read(i))
    print('step', i, float(loss), flush=True)
    if address != 'emulate' and pathlib.Path(pause).exists():
      time.sleep(0.5)  # The run must outlast the start of a process.
  norm = optax.tree.norm(jax.tree.leaves(nnx.state(model, nnx.Param)))
  print('end', norm, checksum, optimizer.step[...], model.drop.rngs.count[...])


if __name__ == '__main__':
  main(*sys.argv[1:])

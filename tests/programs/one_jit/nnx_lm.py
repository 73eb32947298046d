"""An NNX language model on an Explicit mesh. Its step updates its arguments in place."""

import jax
import jax.numpy as jnp
import optax
from flax import nnx

from tests.programs.one_jit import shared

ACTIVATIONS = jax.P('fsdp', None, None)


class Model(nnx.Module):
  def __init__(self, dropout, rngs):
    def weight(*shape):
      value = jax.random.normal(rngs.params(), shape) / shape[0] ** 0.5
      return nnx.Param(value, out_sharding=('fsdp', None))

    self.table = weight(shared.VOCABULARY, 64)
    self.up = weight(64, 256)
    self.down = weight(256, 64)
    self.head = self.table  # Tied weights
    self.dropout = nnx.Dropout(dropout)

  def __call__(self, tokens, rngs):
    def times(x, matrix):
      return jnp.matmul(x, matrix, out_sharding=ACTIVATIONS)

    x = self.table[...].at[tokens].get(out_sharding=ACTIVATIONS)
    hidden = self.dropout(nnx.gelu(times(x, self.up[...])), rngs=rngs)
    return times(x + times(hidden, self.down[...]), self.head[...].T)


def train_step(model, optimizer, rngs, batch, metrics):
  targets = batch[:, 1:]
  weights = targets > 0

  def loss_fn(model, rngs):
    logits = model(batch[:, :-1], rngs)
    labels = jax.nn.one_hot(targets, shared.VOCABULARY)
    losses = optax.softmax_cross_entropy(logits, labels) * weights
    by_example = losses.sum(1) * len(batch) / weights.sum()
    return by_example.mean(), (by_example, logits)

  grads, (losses, logits) = nnx.grad(loss_fn, has_aux=True)(model, rngs.fork())
  optimizer.update(model, grads)
  metrics.update(loss=losses, logits=logits, labels=targets)


def main(workdir, steps, inside, dropout):
  mesh = shared.mesh(jax.sharding.AxisType.Explicit, data=4, fsdp=inside)
  by_example = jax.P('fsdp')
  with jax.set_mesh(mesh):
    rngs = nnx.Rngs(params=0, dropout=1)
    model = Model(dropout, rngs)
    tx = optax.adamw(0.003, eps=1e-4)
    optimizer = nnx.Optimizer(model, tx, wrt=nnx.Param)
    metrics = nnx.MultiMetric(
      loss=nnx.metrics.Average('loss'), accuracy=nnx.metrics.Accuracy()
    )
    step_fn = nnx.jit(train_step, donate_argnames=('model', 'optimizer'))

    objects = model, optimizer, rngs, metrics
    start, state = shared.resumed(workdir, nnx.state(objects))
    nnx.update(objects, state)
    for step in range(start, steps):
      batch = jax.device_put(shared.tokens(step), by_example)
      step_fn(model, optimizer, rngs, batch, metrics)
      jax.block_until_ready(nnx.state(objects))
    shared.save(workdir, steps, nnx.state(objects))
    lowered = step_fn.lower(model, optimizer, rngs, batch, metrics).lowered
    return nnx.state(model), metrics.compute(), lowered

"""Trains a small transformer in plain JAX, with its parameters sharded over the mesh."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.sharding import NamedSharding, PartitionSpec

import jax_dsgd as dsgd

BATCH = 32
LENGTH = 32
SYMBOLS = 64
STEPS = 60
WIDTH = 64

SPECS = {
  'embedding': PartitionSpec(None, 'model'),
  'qkv': PartitionSpec(None, None, 'model'),
  'projection': PartitionSpec(None, 'model', None),
  'up': PartitionSpec(None, None, 'model'),
  'down': PartitionSpec(None, 'model', None),
}


def init(key):
  """Two layers, stacked along the first axis of their matrices."""
  shapes = {
    'embedding': (SYMBOLS, WIDTH),
    'qkv': (2, WIDTH, 3 * WIDTH),
    'projection': (2, WIDTH, WIDTH),
    'up': (2, WIDTH, 4 * WIDTH),
    'down': (2, 4 * WIDTH, WIDTH),
  }
  return {
    name: jax.random.normal(jax.random.fold_in(key, i), shape)
    / shape[-2] ** 0.5
    for i, (name, shape) in enumerate(shapes.items())
  }


def layer(x, weights):
  batch, length, _ = x.shape
  heads = jnp.dot(jax.nn.standardize(x), weights['qkv'])
  q, k, v = jnp.split(heads.reshape(batch, length, 4, -1), 3, axis=-1)
  mixed = jax.nn.dot_product_attention(q, k, v, is_causal=True)
  x = x + mixed.reshape(batch, length, WIDTH) @ weights['projection']
  hidden = jax.nn.gelu(jax.nn.standardize(x) @ weights['up'])
  return x + hidden @ weights['down'], None


def loss_fn(params, tokens):
  layers = dict(params)
  embedding = layers.pop('embedding')
  x, _ = jax.lax.scan(layer, embedding[tokens[:, :-1]], layers)
  logits = jax.nn.standardize(x) @ embedding.T
  return optax.softmax_cross_entropy_with_integer_labels(
    logits, tokens[:, 1:]
  ).mean()


def batches(seed=0):
  """Yields sequences in which each symbol depends on the one before."""
  generator = np.random.default_rng(seed)
  successors = generator.integers(SYMBOLS, size=(SYMBOLS, 2))
  while True:
    tokens = np.empty((BATCH, LENGTH), np.int32)
    tokens[:, 0] = generator.integers(SYMBOLS, size=BATCH)
    for t in range(1, LENGTH):
      choice = generator.integers(2, size=BATCH)
      tokens[:, t] = successors[tokens[:, t - 1], choice]
    yield tokens


def main():
  mesh = dsgd.runtime.make_mesh(workers=2, model=4)
  shardings = {name: NamedSharding(mesh, spec) for name, spec in SPECS.items()}
  params = jax.jit(init, out_shardings=shardings)(jax.random.key(0))
  workers = dsgd.runtime.on_mesh(mesh, 'workers')
  params = workers.replicate(params, SPECS)
  tx = dsgd.algorithms.diloco(optax.adamw(3e-3), 10, axis_name='workers')
  opt_state = workers.init(tx, params)

  @workers.spmd
  def train_step(params, opt_state, tokens):
    loss, gradients = jax.value_and_grad(loss_fn)(params, tokens)
    updates, opt_state = tx.update(gradients, opt_state, params)
    return optax.apply_updates(params, updates), opt_state, loss

  for step, tokens in zip(range(STEPS), batches(), strict=False):
    tokens = workers.split(tokens)
    params, opt_state, loss = train_step(params, opt_state, tokens)
    jax.block_until_ready(loss)  # for virtual devices
    if step % 20 == 19:
      print(f'step {step + 1}: loss {loss.mean():.3f}')
  return float(loss.mean()), train_step, (params, opt_state, tokens)


if __name__ == '__main__':
  main()

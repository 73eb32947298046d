"""One small language model with the traits of those that people train.

* Scanned layers: every leaf of 'layers' has a leading axis, the norm scales too.
* Attention kernels with a head axis.
* An embedding that is tied to the output layer. Its first rows are unused.
* A head that starts at zero, so the first gradient of all layers is zero.
* A frozen leaf, 'positions', whose gradient is always zero.
* Parameters in float32 or bfloat16.
* Padded batches. Workers have different numbers of real tokens, the last none.

It imports nothing of the library, so it also runs against earlier releases.
"""

from __future__ import annotations

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax

LAYERS = 3
WIDTH = 16
HEADS = 2
HEAD_WIDTH = 4
VOCABULARY = 24
UNUSED = 4  # Tokens below this are neither read nor predicted.
LENGTH = 6
FROZEN = 'positions'

SHAPES = {
  'embedding': (VOCABULARY, WIDTH),
  'positions': (LENGTH, WIDTH),
  'layers': {
    'scale': (LAYERS, WIDTH),
    'query': (LAYERS, WIDTH, HEADS, HEAD_WIDTH),
    'out': (LAYERS, HEADS, HEAD_WIDTH, WIDTH),
    'mlp': (LAYERS, WIDTH, WIDTH),
  },
  'head': (WIDTH, WIDTH),
  'bias': (WIDTH,),
}


def init(dtype=jnp.float32, *, zero_head=True):
  """The parameters. With `zero_head=False` all layers have a gradient at once."""
  rng = np.random.default_rng(0)
  params = jax.tree.map(
    lambda shape: rng.normal(size=shape) / WIDTH**0.5,
    SHAPES,
    is_leaf=lambda x: isinstance(x, tuple),
  )
  params['layers']['scale'] += 1
  if zero_head:
    params['head'] = np.zeros_like(params['head'])
  return jax.tree.map(lambda x: jnp.asarray(x.astype(dtype)), params)


def batches(workers, seed=0, *, rows=2, empty_worker=True):
  """A batch per worker: 'tokens', 'targets' and 'mask', each [workers, rows, LENGTH]."""
  rng = np.random.default_rng(seed)
  tokens = rng.integers(UNUSED, VOCABULARY, (workers, rows, LENGTH), np.int32)
  lengths = rng.integers(1, LENGTH, (workers, rows, 1))
  lengths[0] = LENGTH
  if empty_worker and workers > 1:
    lengths[-1] = 0
  return {
    'tokens': tokens,
    'targets': UNUSED + (tokens + 1) % (VOCABULARY - UNUSED),
    'mask': (np.arange(LENGTH) < lengths).astype(np.float32),
  }


def _layer(x, layer):
  rms = jnp.sqrt(jnp.mean(x**2, axis=-1, keepdims=True) + 1e-6)
  normed = x / rms * layer['scale'][None, None]
  # One projection serves as query, key and value.
  query = jnp.einsum('btd,dhk->bhtk', normed, layer['query'])
  is_causal = np.tri(LENGTH, dtype=bool)[None, None]
  weights = jax.nn.softmax(jnp.where(is_causal, query @ query.mT, -1e9))
  x += jnp.einsum('bhtk,hkd->btd', weights @ query, layer['out'])
  return x + jnp.tanh(normed @ layer['mlp']), None


def sum_and_count(params, batch):
  """The summed loss of the real tokens of a batch [rows, LENGTH], and their number."""
  x = params['embedding'][batch['tokens']]
  x += jax.lax.stop_gradient(params[FROZEN])[None]
  x, _ = jax.lax.scan(_layer, x, params['layers'])
  x = x @ params['head'] + params['bias'][None, None]
  logits = (x @ params['embedding'][UNUSED:].T).astype(jnp.float32)
  losses = optax.softmax_cross_entropy_with_integer_labels(
    logits, batch['targets'] - UNUSED
  )
  return jnp.sum(losses * batch['mask']), jnp.sum(batch['mask'])


def loss(params, batch):
  """The masked mean as users write it: NaN for a batch of only padding."""
  total, count = sum_and_count(params, batch)
  return total / count


_gradients = jax.jit(jax.vmap(jax.grad(loss), (None, 0)))


@functools.cache
def gradients(workers, seed=0, *, zero_head=False):
  """Each worker's gradient at `init`, as NumPy arrays [workers, ...]. Do not write to them."""
  batch = batches(workers, seed, rows=8, empty_worker=False)
  return jax.device_get(_gradients(init(zero_head=zero_head), batch))


def unstack(tree):
  """Parameters or updates with a list of layers, whose kernels are [inputs, outputs]."""
  layers = dict(tree['layers'])
  layers['query'] = layers['query'].reshape(LAYERS, WIDTH, -1)
  layers['out'] = layers['out'].reshape(LAYERS, -1, WIDTH)
  return tree | {
    'layers': [{k: x[i] for k, x in layers.items()} for i in range(LAYERS)]
  }

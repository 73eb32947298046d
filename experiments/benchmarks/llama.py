"""A Llama for GPUs as a user would write it: one global `jit`, FSDP, and cuDNN's attention.

It uses nothing of the library. Its layers are scanned and rematerialized, and compute in bfloat16.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

PyTree = Any
_HEAD = 128  # the width of an attention head


class Llama(NamedTuple):
  """The sizes of a model. With a `rank`, only its LoRA adapters are trained."""

  width: int
  depth: int
  mlp_width: int
  kv_width: int = 1024
  vocabulary: int = 128_256
  rank: int = 0


def shapes(model: Llama) -> tuple[PyTree, PyTree]:
  """Returns the shapes of the trained weights in float32, and of the frozen ones in bfloat16."""
  width, depth, mlp, kv, vocabulary, rank = model
  matrices = {
    'query': (width, width),
    'key': (width, kv),
    'value': (width, kv),
    'out': (width, width),
    'gate': (width, mlp),
    'up': (width, mlp),
    'down': (mlp, width),
  }

  def like(*shape):
    return jax.ShapeDtypeStruct(shape, jnp.bfloat16 if rank else jnp.float32)

  layers = {name: {'kernel': like(depth, *x)} for name, x in matrices.items()}
  layers |= {
    name: {'scale': like(depth, width)} for name in ('norm', 'mlp_norm')
  }
  weights = {
    'embed': {'embedding': like(vocabulary, width)},
    'layers': layers,
    'lm_head': {'kernel': like(width, vocabulary)},
    'norm': {'scale': like(width)},
  }
  if not rank:
    return weights, None
  adapters = {
    name: {
      'a': jax.ShapeDtypeStruct((depth, rows, rank), jnp.float32),
      'b': jax.ShapeDtypeStruct((depth, rank, columns), jnp.float32),
    }
    for name, (rows, columns) in matrices.items()
  }
  return adapters, weights


def spec(path: Any, x: Any) -> jax.P:
  """Shards a matrix along its rows over the axis 'fsdp', and an adapter along its long axis."""
  name = getattr(path[-1], 'key', None)
  if x.ndim < 2 or name in (None, 'scale'):
    return jax.P()
  return jax.P(*[None] * (x.ndim - 2 + (name == 'b')), 'fsdp')


def loss(params: PyTree, frozen: PyTree, tokens: jax.Array) -> jax.Array:
  """Returns the cross-entropy of the next token. All axes of the current mesh split the batch."""
  weights, adapters = (params, {}) if frozen is None else (frozen, params)
  x = _by_example(
    weights['embed']['embedding'].astype(jnp.bfloat16)[tokens[:, :-1]]
  )
  layers = weights['layers']
  if isinstance(layers, list):  # Each layer has leaves of its own.
    for layer in layers:
      x, _ = _block(x, (layer, {}))
  else:
    x, _ = jax.lax.scan(jax.checkpoint(_block), x, (layers, adapters))
  logits = _product(_norm(x, weights['norm']), weights['lm_head']['kernel'])
  return optax.softmax_cross_entropy_with_integer_labels(
    logits.astype(jnp.float32), tokens[:, 1:]
  ).mean()


def _block(x: jax.Array, layer: PyTree) -> tuple[jax.Array, None]:
  weights, adapters = layer

  def dense(x, name):
    y = _product(x, weights[name]['kernel'])
    if adapters:
      y += _product(_product(x, adapters[name]['a']), adapters[name]['b'])
    return y

  hidden = _norm(x, weights['norm'])
  query, key, value = (
    dense(hidden, name).reshape(*x.shape[:2], -1, _HEAD)
    for name in ('query', 'key', 'value')
  )
  attended = jax.nn.dot_product_attention(
    query, key, value, is_causal=True, implementation='cudnn'
  )
  x += dense(attended.reshape(x.shape), 'out')
  hidden = _norm(x, weights['mlp_norm'])
  return x + dense(
    jax.nn.silu(dense(hidden, 'gate')) * dense(hidden, 'up'), 'down'
  ), None


def _product(x: jax.Array, matrix: jax.Array) -> jax.Array:
  return _by_example(x @ matrix.astype(x.dtype))


def _norm(x: jax.Array, weights: PyTree) -> jax.Array:
  wide = x.astype(jnp.float32)
  wide *= jax.lax.rsqrt(jnp.mean(wide**2, -1, keepdims=True) + 1e-6)
  return (wide * weights['scale'][None, None]).astype(x.dtype)


def _by_example(x: jax.Array) -> jax.Array:
  axes = jax.sharding.get_abstract_mesh().axis_names
  return jax.lax.with_sharding_constraint(x, jax.P(axes))

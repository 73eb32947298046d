"""The models whose planned shardings are benchmarked: stock Flax layers, GPT-2 and Llama."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import linen as nn
from flax import nnx

from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.trainer import models
from jax_dsgd.trainer.data import datasets


class Problem(NamedTuple):
  """A loss `(params, batch, key)`, and the shapes of its arguments."""

  loss: Callable[..., jax.Array]
  args: tuple[PyTree, ...]


def _problem(
  loss: Callable[..., jax.Array], init: Callable[..., PyTree], *batch: Any
) -> Problem:
  key = jax.eval_shape(jax.random.key, 0)
  return Problem(loss, (jax.eval_shape(init, key), batch, key))


def _floats(*shape: int) -> jax.ShapeDtypeStruct:
  return jax.ShapeDtypeStruct(shape, jnp.float32)


def _integers(*shape: int) -> jax.ShapeDtypeStruct:
  return jax.ShapeDtypeStruct(shape, jnp.int32)


def _cross_entropy(logits: jax.Array, labels: jax.Array) -> jax.Array:
  return optax.softmax_cross_entropy_with_integer_labels(logits, labels).mean()


def biased_mlp(batch: int = 65536, width: int = 256) -> Problem:
  """Returns two layers with a bias."""

  def loss(params, batch, key):
    hidden = jnp.tanh(batch[0] @ params['w'] + params['b'][None])
    return jnp.sum(hidden @ params['v'])

  def init(key):
    matrix = jnp.zeros((width, width))
    return {'w': matrix, 'b': jnp.zeros(width), 'v': matrix}

  return _problem(loss, init, _floats(batch, width))


class _Block(nn.Module):
  """A pre-norm transformer block with dropout."""

  @nn.compact
  def __call__(self, x: jax.Array, _: None = None) -> tuple[jax.Array, None]:
    width = x.shape[-1]
    attention = nn.MultiHeadDotProductAttention(8)
    x += attention(nn.LayerNorm()(x), mask=nn.make_causal_mask(x[..., 0]))
    hidden = nn.gelu(nn.Dense(4 * width)(nn.LayerNorm()(x)))
    return x + nn.Dropout(0.1, deterministic=False)(
      nn.Dense(width)(hidden)
    ), None


class _Transformer(nn.Module):
  """A language model whose blocks are unrolled, or scanned and rematerialized."""

  width: int
  depth: int
  scan: bool

  @nn.compact
  def __call__(self, tokens: jax.Array) -> jax.Array:
    x = nn.Embed(8 * self.width, self.width)(tokens)
    if self.scan:
      x, _ = nn.scan(
        nn.remat(_Block),
        variable_axes={'params': 0},
        split_rngs={'params': True, 'dropout': True},
        length=self.depth,
      )()(x, None)
    else:
      for _ in range(self.depth):
        x, _ = _Block()(x)
    return nn.Dense(8 * self.width)(nn.LayerNorm()(x))


def linen_transformer(
  batch: int = 32,
  length: int = 512,
  width: int = 1024,
  depth: int = 2,
  scan: bool = False,
) -> Problem:
  """Returns a transformer of Linen's own layers."""
  module = _Transformer(width, depth, scan)

  def loss(params, batch, key):
    logits: Any = module.apply(params, batch[0], rngs={'dropout': key})
    return _cross_entropy(logits, batch[1])

  def init(key):
    return module.init(key, jnp.zeros((1, length), jnp.int32))

  tokens = _integers(batch, length)
  return _problem(loss, init, tokens, tokens)


def _of_nnx(make: Callable[[nnx.Rngs], nnx.Module], *batch: Any) -> Problem:
  """Returns the problem of an NNX classifier, whose other state is constant."""
  abstract = nnx.eval_shape(lambda: make(nnx.Rngs(0)))
  graphdef, params, rest = nnx.split(abstract, nnx.Param, ...)

  def loss(params, batch, key):
    state = jax.tree.map(lambda x: jnp.ones(x.shape, x.dtype), rest)
    module: Any = nnx.merge(graphdef, params, state, copy=True)
    return _cross_entropy(module(batch[0]), batch[1])

  return _problem(loss, lambda key: optax.tree.zeros_like(params), *batch)


def nnx_cnn(batch: int = 256, pixels: int = 64, width: int = 128) -> Problem:
  """Returns a VGG-like network with batch normalization, pooling and wide dense layers."""

  def make(rngs):
    window = {'window_shape': (2, 2), 'strides': (2, 2)}
    return nnx.Sequential(
      nnx.Conv(3, width, (3, 3), rngs=rngs),
      nnx.BatchNorm(width, rngs=rngs),
      nnx.relu,
      functools.partial(nnx.max_pool, **window),
      nnx.Conv(width, width, (3, 3), rngs=rngs),
      nnx.GroupNorm(width, 8, rngs=rngs),
      nnx.relu,
      functools.partial(nnx.avg_pool, **window),
      lambda x: x.reshape(len(x), -1),
      nnx.Linear(width * pixels**2 // 16, 32 * width, rngs=rngs),
      nnx.relu,
      nnx.Linear(32 * width, 1000, rngs=rngs),
    )

  return _of_nnx(make, _floats(batch, pixels, pixels, 3), _integers(batch))


def nnx_lstm(batch: int = 512, length: int = 64, width: int = 1024) -> Problem:
  """Returns a recurrent language model, whose cell uses `jnp.split`."""

  def make(rngs):
    cell = nnx.OptimizedLSTMCell(width, width, rngs=rngs)
    return nnx.Sequential(
      nnx.Embed(8 * width, width, rngs=rngs),
      lambda x: (x,),
      _Recurrent(nnx.RNN(cell, rngs=False)),
      nnx.Linear(width, 8 * width, rngs=rngs),
    )

  tokens = _integers(batch, length)
  return _of_nnx(make, tokens, tokens)


class _Recurrent(nnx.Module):
  """Runs an RNN from a state of zeros."""

  def __init__(self, rnn: nnx.RNN):
    self.rnn = rnn

  def __call__(self, x: jax.Array) -> Any:
    zeros = jnp.zeros_like(x[:, 0])
    return self.rnn(x, initial_carry=(zeros, zeros))


def language_model(
  family: str, batch: int, length: int, vocabulary: int, **options: Any
) -> Problem:
  """Returns the trainer's GPT-2 or Llama."""
  tokens = np.zeros((1, length), np.int32)
  data = datasets.Dataset(
    'tokens',
    tokens,
    tokens,
    tokens,
    tokens,
    vocabulary,
    np.zeros(1, int),
    ('all',),
  )
  model = getattr(models, family)(data, fused_attention=False, **options)

  def loss(params, batch, key):
    return model.token_losses(params, *batch, key=key).mean()

  tokens = _integers(batch, length)
  return _problem(loss, model.init, tokens, tokens)


PROBLEMS: dict[str, Callable[[], Problem]] = {
  'biased_mlp': biased_mlp,
  'linen_transformer': linen_transformer,
  'linen_scan_remat': functools.partial(linen_transformer, depth=24, scan=True),
  'nnx_cnn': nnx_cnn,
  'nnx_lstm': nnx_lstm,
  'gpt2': functools.partial(
    language_model, 'gpt2', 16, 1024, 50257, width=768, depth=12, heads=12
  ),
  'llama': functools.partial(
    language_model,
    'llama',
    8,
    512,
    32000,
    width=2048,
    depth=12,
    heads=32,
    kv_heads=8,
    mlp_width=8192,
    dtype='bfloat16',
    remat=True,
  ),
}

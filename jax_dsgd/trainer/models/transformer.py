"""Decoder-only transformer language models: a small one, and one for billions of parameters."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
from flax import nnx

from jax_dsgd._internal import checks
from jax_dsgd.trainer.data import datasets
from jax_dsgd.trainer.models import _layers, _model
from jax_dsgd.trainer.models.language import attention


class _Block(nnx.Module):
  """Causal attention and an MLP of four times the width, both pre-norm and residual."""

  def __init__(
    self,
    width: int,
    depth: int,
    heads: int,
    *,
    dtype: jax.typing.DTypeLike,
    rngs: nnx.Rngs,
  ):
    # Each block adds two terms: this scale keeps the variance of the residual
    # stream independent of the depth.
    scaled = nnx.initializers.variance_scaling(
      1 / (2 * depth), 'fan_in', 'truncated_normal'
    )
    linear = functools.partial(
      nnx.Linear, use_bias=False, dtype=dtype, rngs=rngs
    )
    self.heads = heads
    self.norm_0 = nnx.RMSNorm(width, dtype=dtype, rngs=rngs)
    self.query_key_value = linear(width, 3 * width)
    self.attention_out = linear(width, width, kernel_init=scaled)
    self.norm_1 = nnx.RMSNorm(width, dtype=dtype, rngs=rngs)
    self.mlp_in = linear(width, 4 * width)
    self.mlp_out = linear(4 * width, width, kernel_init=scaled)

  def __call__(self, x: jax.Array) -> jax.Array:
    attended = attention.plain(*self._project(x))
    x = x + self.attention_out(attended.reshape(x.shape))
    return x + self.mlp_out(jax.nn.gelu(self.mlp_in(self.norm_1(x))))

  def max_attention_logits(self, x: jax.Array) -> jax.Array:
    """Returns each position's largest attention logit, from the block's input."""
    query, key, _ = self._project(x)
    return attention.max_logits(query, key)

  def _project(self, x: jax.Array) -> tuple[jax.Array, jax.Array, jax.Array]:
    batch, length, width = x.shape
    projected = self.query_key_value(self.norm_0(x))
    projected = projected.reshape(
      batch, length, 3, self.heads, width // self.heads
    )
    query, key, value = (projected[:, :, i] for i in range(3))
    return query, key, value


class Transformer(nnx.Module):
  """Blocks between an embedding and an output layer that is not tied to it."""

  dtype = jnp.float32  # of activations; parameters are always float32

  def __init__(
    self,
    vocabulary: int,
    length: int,
    width: int,
    depth: int,
    heads: int,
    *,
    rngs: nnx.Rngs,
  ):
    small = nnx.initializers.normal(0.02)
    self.depth = depth
    self.embed = nnx.Embed(vocabulary, width, embedding_init=small, rngs=rngs)
    self.positions = nnx.Param(
      small(rngs.params(), (length, width), jnp.float32)
    )
    self._make_blocks(
      lambda rngs: _Block(width, depth, heads, dtype=self.dtype, rngs=rngs),
      rngs,
    )
    self.norm = nnx.RMSNorm(width, rngs=rngs)
    self.head = nnx.Linear(
      width, vocabulary, use_bias=False, kernel_init=small, rngs=rngs
    )

  def __call__(self, tokens: jax.Array) -> jax.Array:
    """Returns the logits of every next token."""
    x = self._run_blocks(self._embed_tokens(tokens))
    return self.head(self.norm(x))

  def max_attention_logits(self, tokens: jax.Array) -> jax.Array:
    """Returns each position's largest attention logit in any block, [B, T]."""
    x = self._embed_tokens(tokens)
    by_block = []
    for i in range(self.depth):
      block = getattr(self, f'block_{i}')
      by_block.append(block.max_attention_logits(x))
      x = block(x)
    return jnp.stack(by_block).max(0)

  def _embed_tokens(self, tokens: jax.Array) -> jax.Array:
    x = self.embed(tokens) + self.positions[None, : tokens.shape[1]]
    return x.astype(self.dtype)

  def _make_blocks(
    self, make: Callable[[nnx.Rngs], _Block], rngs: nnx.Rngs
  ) -> None:
    for i in range(self.depth):
      setattr(self, f'block_{i}', make(rngs))

  def _run_blocks(self, x: jax.Array) -> jax.Array:
    for i in range(self.depth):
      x = getattr(self, f'block_{i}')(x)
    return x


class LargeTransformer(Transformer):
  """One program for all blocks, whose parameters are stacked along a first axis."""

  dtype = jnp.bfloat16

  def max_attention_logits(self, tokens: jax.Array) -> jax.Array:
    """Returns each position's largest attention logit in any block, [B, T]."""
    x = self._embed_tokens(tokens)
    return _layers.max_attention_logits(self.blocks, x)

  def _make_blocks(
    self, make: Callable[[nnx.Rngs], _Block], rngs: nnx.Rngs
  ) -> None:
    self.blocks = _layers.stack(make, self.depth, rngs)

  def _run_blocks(self, x: jax.Array) -> jax.Array:
    return _layers.scan(self.blocks, x, remat=True)


def transformer(
  dataset: datasets.Dataset, *, width: int = 64, depth: int = 2, heads: int = 4
) -> _model.Model:
  """Returns a decoder-only transformer: pre-norm (RMSNorm), learned positions, GELU, no biases.

  The output layer is not tied to the embedding. It starts small, so that the
  first loss is about log(symbols).

  Args:
    dataset: tokens [N, T] with one target each; they determine T and the number
      of symbols.
    width: the width of the residual stream.
    depth: the number of blocks.
    heads: the number of attention heads; must divide `width`.

  Returns:
    The model. It takes sequences of up to T tokens.

  Raises:
    ValueError: if the data set does not consist of tokens, or if `heads` does
      not divide `width`.

  >>> model = transformer(datasets.shakespeare(roles=1), width=16, depth=1)
  >>> params = model.init(jax.random.key(0))
  >>> jax.eval_shape(model.apply, params, jnp.zeros((2, 64), int)).shape
  (2, 64, 79)
  """
  return language_model(
    Transformer, dataset, width=width, depth=depth, heads=heads
  )


def large_transformer(
  dataset: datasets.Dataset, *, width: int = 64, depth: int = 2, heads: int = 4
) -> _model.Model:
  """Returns the model of `transformer` for billions of parameters.

  Layers are scanned, so that the time to compile does not depend on their
  number, and rematerialized, so that the backward pass keeps one activation per
  layer. Activations are bfloat16, and parameters float32.

  Args:
    dataset: as for `transformer`.
    width: as for `transformer`.
    depth: as for `transformer`.
    heads: as for `transformer`.

  Returns:
    The model. Each parameter of the blocks has a first axis of size `depth`.

  Raises:
    ValueError: as `transformer` does.

  >>> model = large_transformer(datasets.shakespeare(roles=1), width=16, depth=3)
  >>> params = jax.eval_shape(model.init, jax.random.key(0))
  >>> params['blocks']['mlp_in']['kernel'].shape
  (3, 16, 64)
  """
  return language_model(
    LargeTransformer, dataset, width=width, depth=depth, heads=heads
  )


def language_model(
  module: Callable[..., nnx.Module],
  dataset: datasets.Dataset,
  *,
  width: int,
  depth: int,
  heads: int,
) -> _model.Model:
  """Checks the arguments of a transformer, and returns its model."""
  length = _layers.sequence_length('transformer', dataset)
  width = checks.integer('transformer: width', width)
  depth = checks.integer('transformer: depth', depth)
  heads = checks.integer('transformer: heads', heads)
  if width % heads:
    raise ValueError(
      f'transformer: heads must divide width {width}, got {heads}'
    )
  vocabulary = dataset.outputs

  def build(rngs):
    return module(vocabulary, length, width, depth, heads, rngs=rngs)

  def max_attention_logits(params, tokens):
    abstract = nnx.eval_shape(lambda: build(nnx.Rngs(0)))
    graphdef, _, unused = nnx.split(abstract, nnx.Param, ...)
    merged: Any = nnx.merge(graphdef, nnx.State(params), unused, copy=True)
    return merged.max_attention_logits(tokens)

  model = _model.from_module(build, outputs=vocabulary)
  return model._replace(max_attention_logits=max_attention_logits)

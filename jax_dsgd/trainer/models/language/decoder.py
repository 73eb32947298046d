"""The layers of GPT-2 (Radford et al., 2019) and Llama (Touvron et al., 2023)."""

from __future__ import annotations

import functools
import math

import jax
import jax.numpy as jnp
import numpy as np
from flax import nnx

from jax_dsgd.trainer.models import _layers
from jax_dsgd.trainer.models.language import attention
from jax_dsgd.trainer.models.language.settings import Architecture, Options

_STDDEV = 0.02  # GPT-2's initialization


class _Linear(nnx.Module):
  """x W + b, plus the LoRA adapter (alpha / rank) x A B (Hu et al., 2021)."""

  def __init__(
    self,
    inputs: int,
    outputs: int,
    stddev: float = _STDDEV,
    *,
    bias: bool,
    options: Options,
    rngs: nnx.Rngs,
  ):
    normal = nnx.initializers.normal(stddev, jnp.float32)
    self.kernel = nnx.Param(normal(rngs.params(), (inputs, outputs)))
    self.bias = nnx.Param(jnp.zeros(outputs, jnp.float32)) if bias else None
    self.options = options
    if rank := options.lora_rank:
      uniform = nnx.initializers.variance_scaling(1 / 3, 'fan_in', 'uniform')
      self.lora_a = nnx.Param(
        uniform(rngs.params(), (inputs, rank), jnp.float32)
      )
      self.lora_b = nnx.Param(jnp.zeros((rank, outputs), jnp.float32))

  def __call__(self, x: jax.Array) -> jax.Array:
    y = _times(x, self.kernel[...])
    if self.bias is not None:
      y += _layers.gather(self.bias[None, None], x)
    if self.options.lora_rank:
      low_rank = x @ _layers.gather(self.lora_a[...], x)
      y += low_rank @ _layers.gather(
        self.options.lora_scale * self.lora_b[...], x
      )
    return _layers.spread_batch(y)


def _times(x: jax.Array, kernel: jax.Array) -> jax.Array:
  """Returns x W. The backward pass widens a narrow W again, so no wide copy is kept."""

  def product(x, kernel):
    return x @ _layers.gather(kernel, x)

  if kernel.dtype.itemsize < x.dtype.itemsize:
    product = jax.checkpoint(product)
  return product(x, kernel)


class _Table(nnx.Embed):
  """An embedding or output layer, plus trained changes to the rows of some tokens."""

  def __init__(
    self, rows: int, width: int, tokens: tuple[int, ...] = (), *, rngs: nnx.Rngs
  ):
    normal = nnx.initializers.normal(_STDDEV)
    super().__init__(rows, width, embedding_init=normal, rngs=rngs)
    self.tokens = tokens
    if tokens:
      self.lora_rows = nnx.Param(jnp.zeros((len(tokens), width), jnp.float32))

  def __call__(self, inputs: jax.Array, out_sharding: None = None) -> jax.Array:
    x = super().__call__(inputs)
    if not self.tokens:
      return x
    is_trained = inputs[..., None] == np.array(self.tokens)[None, None]
    return x + (is_trained[..., None] * self.lora_rows[None, None]).sum(2)

  def whole(self) -> jax.Array:
    """Returns all rows."""
    table = self.embedding[...]
    if not self.tokens:
      return table
    rows = self.lora_rows[...]
    return table.astype(rows.dtype).at[np.array(self.tokens)].add(rows)


def _norm(
  arch: Architecture, options: Options, rngs: nnx.Rngs
) -> nnx.RMSNorm | nnx.LayerNorm:
  """Returns the family's norm, whose statistics are float32."""
  layer_norm = functools.partial(
    nnx.LayerNorm, use_bias=arch.bias, use_fast_variance=False
  )
  make = nnx.RMSNorm if arch.is_llama else layer_norm
  return make(
    arch.width,
    epsilon=arch.norm_epsilon,
    dtype=jnp.dtype(options.dtype),
    rngs=rngs,
  )


def _dropout(x: jax.Array, rate: float, key: jax.Array | None) -> jax.Array:
  return x if key is None else nnx.Dropout(rate)(x, rngs=key)


def _rotate(x: jax.Array, arch: Architecture) -> jax.Array:
  """Applies RoPE to [B, T, heads, D], pairing entry i with i + D/2 as transformers does."""
  half = arch.head_width // 2
  frequencies = arch.rope_theta ** (-np.arange(half) / half)
  if scaling := arch.rope_scaling:
    # Pairs that turn rarely within the original context are slowed by `factor`.
    turns = scaling.original_max_position_embeddings * frequencies / (2 * np.pi)
    band = (scaling.low_freq_factor, scaling.high_freq_factor)
    frequencies *= np.interp(turns, band, (1 / scaling.factor, 1))
  positions = np.arange(x.shape[1], dtype=np.float32)
  angles = np.outer(positions, frequencies.astype(np.float32))[None, :, None]
  cos = np.cos(angles)
  sin = np.sin(angles)
  first, second = jnp.split(x.astype(jnp.float32), 2, axis=-1)
  rotated = [first * cos - second * sin, second * cos + first * sin]
  return jnp.concatenate(rotated, axis=-1).astype(x.dtype)


class _Block(nnx.Module):
  """Causal attention and an MLP, both pre-norm and residual."""

  def __init__(self, arch: Architecture, options: Options, rngs: nnx.Rngs):
    linear = functools.partial(
      _Linear, bias=arch.bias, options=options, rngs=rngs
    )
    # Keeps the variance of the residual stream independent of the depth.
    scaled = _STDDEV / math.sqrt(2 * arch.depth)
    self.arch = arch
    self.options = options
    self.norm_0 = _norm(arch, options, rngs)
    if arch.is_llama:
      project = functools.partial(linear, arch.width, bias=arch.qkv_bias)
      self.query = project(arch.heads * arch.head_width)
      self.key = project(arch.kv_heads * arch.head_width)
      self.value = project(arch.kv_heads * arch.head_width)
      self.mlp_gate = linear(arch.width, arch.mlp_width)
    else:
      self.query_key_value = linear(arch.width, 3 * arch.width)
    self.attention_out = linear(
      arch.heads * arch.head_width, arch.width, scaled
    )
    self.norm_1 = _norm(arch, options, rngs)
    self.mlp_in = linear(arch.width, arch.mlp_width)
    self.mlp_out = linear(arch.mlp_width, arch.width, scaled)
    # Last, because a norm draws a key: the other leaves start as without it.
    if arch.qk_norm:
      head_norm = functools.partial(
        nnx.RMSNorm,
        arch.head_width,
        epsilon=arch.norm_epsilon,
        dtype=jnp.dtype(options.dtype),
        rngs=rngs,
      )
      self.query_norm = head_norm()
      self.key_norm = head_norm()

  def __call__(
    self,
    x: jax.Array,
    key: jax.Array | None = None,
    starts: jax.Array | None = None,
  ) -> jax.Array:
    keys = (None, None) if key is None else jax.random.split(key)
    attended = self._attend(self.norm_0(x), starts)
    x += _dropout(attended, self.options.dropout, keys[0])
    return x + _dropout(
      self._mlp(self.norm_1(x)), self.options.dropout, keys[1]
    )

  def max_attention_logits(
    self, x: jax.Array, starts: jax.Array | None = None
  ) -> jax.Array:
    """Returns each position's largest attention logit, from the block's input."""
    query, key, _ = self._project(self.norm_0(x))
    return attention.max_logits(query, key, starts)

  def _project(self, x: jax.Array) -> tuple[jax.Array, jax.Array, jax.Array]:
    """Returns the queries, keys and values that attention gets, [B, T, heads, D]."""
    by_head = (*x.shape[:2], -1, self.arch.head_width)
    if self.arch.is_llama:
      query = self.query(x).reshape(by_head)
      key = self.key(x).reshape(by_head)
      value = self.value(x).reshape(by_head)
    else:
      projected = self.query_key_value(x).reshape(by_head)
      query, key, value = jnp.split(projected, 3, axis=2)
    if self.arch.qk_norm:
      query = _layers.spread_batch(self.query_norm(query))
      key = _layers.spread_batch(self.key_norm(key))
    if self.arch.is_llama:
      query = _rotate(query, self.arch)
      key = _rotate(key, self.arch)
    return query, key, value

  def _attend(self, x: jax.Array, starts: jax.Array | None) -> jax.Array:
    batch, length, _ = x.shape
    query, key, value = self._project(x)
    if self.options.fused_attention and starts is None:
      attended = attention.fused(query, key, value)
    else:
      attended = attention.plain(query, key, value, starts)
    return self.attention_out(attended.reshape(batch, length, -1))

  def _mlp(self, x: jax.Array) -> jax.Array:
    if self.arch.is_llama:
      return self.mlp_out(jax.nn.silu(self.mlp_gate(x)) * self.mlp_in(x))
    return self.mlp_out(jax.nn.gelu(self.mlp_in(x), approximate=True))


class Decoder(nnx.Module):
  """An embedding, scanned blocks, a norm, and the weights of the output layer."""

  def __init__(self, arch: Architecture, options: Options, rngs: nnx.Rngs):
    table = functools.partial(_Table, width=arch.width, rngs=rngs)
    self.arch = arch
    self.options = options
    self.embed = table(arch.vocabulary, tokens=options.lora_tokens)
    if not arch.is_llama:
      self.positions = table(arch.context)
    self.blocks = _layers.stack(
      lambda rngs: _Block(arch, options, rngs), arch.depth, rngs
    )
    self.norm = _norm(arch, options, rngs)
    if not arch.tied:
      self.head = table(arch.vocabulary, tokens=options.lora_tokens)

  def __call__(
    self, tokens: jax.Array, key: jax.Array | None = None
  ) -> tuple[jax.Array, jax.Array]:
    """Returns the hidden states [B, T, width] and the output layer [vocabulary, width].

    Args:
      tokens: [B, T]. With document masking, `~id` begins a document.
      key: that of dropout; None in evaluation.
    """
    keys = None
    if key is not None and self.options.dropout:
      keys = jax.random.split(key, 1 + self.arch.depth)
    x = self.embed_tokens(tokens, None if keys is None else keys[0])
    block_keys = None if keys is None else keys[1:]
    x = _layers.scan(
      self.blocks,
      x,
      block_keys,
      remat=self.options.remat,
      starts=self.starts(tokens),
    )
    return self.output(x)

  def max_attention_logits(self, tokens: jax.Array) -> jax.Array:
    """Returns each position's largest attention logit in any block, [B, T]."""
    x = self.embed_tokens(tokens, None)
    return _layers.max_attention_logits(
      self.blocks, x, starts=self.starts(tokens)
    )

  def starts(self, tokens: jax.Array) -> jax.Array | None:
    """Returns where each position's document begins; None without document masking."""
    if not self.options.document_mask:
      return None
    positions = jnp.arange(tokens.shape[1])[None]
    return jax.lax.cummax(jnp.where(tokens < 0, positions, 0), axis=1)

  def embed_tokens(self, tokens: jax.Array, key: jax.Array | None) -> jax.Array:
    """Returns the input of the first block, [B, T, width]."""
    arch = self.arch
    if tokens.ndim != 2 or tokens.shape[1] > arch.context:
      raise ValueError(
        f'{arch.family}: tokens must have a shape [B, T] with T <= {arch.context}, '
        f'got {tokens.shape}'
      )
    starts = self.starts(tokens)
    x = self.embed(tokens if starts is None else jnp.maximum(tokens, ~tokens))
    # RoPE depends only on distances, so its positions need not restart.
    if not arch.is_llama:
      if starts is None:
        x += self.positions.embedding[None, : tokens.shape[1]]
      else:
        x += self.positions(jnp.arange(tokens.shape[1])[None] - starts)
    x = _layers.spread_batch(x.astype(self.options.dtype))
    return _dropout(x, self.options.dropout, key)

  def output(self, x: jax.Array) -> tuple[jax.Array, jax.Array]:
    """Returns the hidden states and the output layer, from the last block's result."""
    head = self.embed if self.arch.tied else self.head
    return _layers.spread_batch(self.norm(x)), head.whole()

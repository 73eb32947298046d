"""The quantizers of blocks: signs, levels and bfloat16.

The entries that share a byte lie far apart in their block, so that loops over bytes vectorize.
"""

from __future__ import annotations

import functools

import jax
import jax.numpy as jnp

from jax_dsgd._internal import buffers, devices
from jax_dsgd.exchange._blocks import BlockCode


@functools.cache
def sign_code(largest_scale: float, block: int) -> BlockCode:
  """Returns the code that sends each entry's sign, and a scale s per block.

      s = min(mean(x^2) / mean|x|, mean|x| + (largest_scale - 1) rms(x))

  The first term makes <s sign(x), x> = |x|^2. The second limits the noise of a sparse block.
  """

  def encode(rows, counts):
    counts = jnp.maximum(counts, 1)[..., None]
    mean = jnp.abs(rows).sum(-1, keepdims=True) / counts
    square = (rows**2).sum(-1, keepdims=True) / counts
    limit = mean + (largest_scale - 1) * jnp.sqrt(square)
    scales = jnp.minimum(square / jnp.where(mean > 0, mean, 1), limit)
    return _pack(rows >= buffers.ZERO, 1), _to_bfloat16_bits(scales)

  def decode(words, scales):
    scales = _from_bfloat16_bits(scales)[..., None]
    return jnp.where(_unpack(words, 1) > 0, scales, -scales)

  return BlockCode(1, block, encode, decode)


@functools.cache
def level_code(bits: int, block: int) -> BlockCode:
  """Returns the code that rounds to levels of a block's largest magnitude M, or to bfloat16.

      Q(x) = M (round(top (x / M)^(1/p)) / top)^p,   top = 2^(bits - 1) - 1

  M is rounded to bfloat16, and the powers keep the sign. With four bits p is 1. With eight it is
  2, so an entry that is 10,000 times below M still arrives in the same step. An entry that
  is not finite takes the spare level top + 1, and arrives as NaN.
  """
  if bits == 16:
    return BlockCode(
      bits,
      block,
      encode=lambda rows, _: (rows.astype(jnp.bfloat16),),
      decode=lambda words: words.astype(jnp.float32)[..., None, :],
    )
  top = 2 ** (bits - 1) - 1

  def encode(rows, _):
    is_finite = jnp.abs(rows) < jnp.inf
    scales = _to_bfloat16_bits(
      _block_maximum(jnp.where(is_finite, jnp.abs(rows), buffers.ZERO))
    )
    rows /= jnp.where(scales > 0, _from_bfloat16_bits(scales), 1)
    if bits == 8:
      rows = jnp.copysign(jnp.sqrt(jnp.abs(rows)), rows)
    level = jnp.clip(jnp.round(top * rows), -top, top)
    level = jnp.where(is_finite, level, top + 1)
    return _pack(level + top, bits), scales

  def decode(words, scales):
    level = (_unpack(words, bits) - top).astype(jnp.float32)
    step = _from_bfloat16_bits(scales)[..., None] / top
    if bits == 8:
      step *= jnp.abs(level) / top
    return jnp.where(level > top, jnp.nan, level * step)

  return BlockCode(bits, block, encode, decode)


def _block_maximum(sizes: jax.Array) -> jax.Array:
  """Returns each block's maximum. A CPU compares strips of integers in the same pass as `abs`."""
  length = sizes.shape[-1]
  count = length // 8 if devices.platform() == 'cpu' and not length % 8 else 1
  strips = jnp.split(sizes.view(jnp.int32), count, -1)
  largest = functools.reduce(jnp.maximum, strips).max(-1, keepdims=True)
  return largest.view(jnp.float32)


def _to_bfloat16_bits(x: jax.Array) -> jax.Array:
  """Returns the bits of x in bfloat16. A compiler may widen a float before it is sent."""
  return x.astype(jnp.bfloat16).view(jnp.uint16)


def _from_bfloat16_bits(x: jax.Array) -> jax.Array:
  return (x.astype(jnp.uint32) << 16).view(jnp.float32)


def _pack(codes: jax.Array, bits: int) -> jax.Array:
  planes = jnp.split(codes.astype(jnp.int32), 8 // bits, -1)
  shifted = (x << bits * i for i, x in enumerate(planes))
  return functools.reduce(jnp.bitwise_or, shifted).astype(jnp.uint8)


def _unpack(words: jax.Array, bits: int) -> jax.Array:
  """Returns the codes of blocks as [..., planes, words]."""
  shape = (*words.shape[:-1], 8 // bits, 1)
  shifts = bits * jax.lax.broadcasted_iota(jnp.int32, shape, words.ndim - 1)
  return words.astype(jnp.int32)[..., None, :] >> shifts & 2**bits - 1

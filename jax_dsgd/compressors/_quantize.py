"""Compressors that send every entry in a few bits."""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Sequence

import jax
import jax.numpy as jnp

from jax_dsgd._internal import checks
from jax_dsgd.compressors import _one_pass, _sum, _tiles
from jax_dsgd.compressors._bits import (
  in_blocks,
  magnitude_bits,
  pack,
  random_words,
  reduce_blocks,
  to_uniform,
  unpack,
)
from jax_dsgd.compressors._compressor import Compressor

# (*arrays, join=jnp.maximum or jnp.add) -> one result per block of each array
Reduce = Callable[..., Sequence[jax.Array]]

_WHOLE_LEAF = 2**31 - 1  # a block at least as long as any leaf
_SCALE = 2.0**44


def qsgd(levels: int = 7, *, block: int = 512) -> Compressor:
  """Rounds each entry at random to a level of its block's norm (QSGD).

      C(x)_i = |b| sign(x_i) floor(s |x_i| / |b| + u_i) / s,   u_i uniform in [0, 1)

  Here |b| is the Euclidean norm of the entry's block. Each entry is one of 2 s
  + 1 levels.

  Args:
    levels: s, the levels above zero: 1 takes 2 bits per entry, 2 to 7 take 4, 8
      to 127 take 8.
    block: entries that share a norm, at most. They are adjacent in a vector;
      in a matrix they are in one column, see `scaled_blocks`.

  Returns:
    An unbiased compressor, omega = min(block / s^2, sqrt(block) / s). Sends
    `ceil(bits n / 8) + 4 ceil(n / block)` bytes per leaf, and for a matrix at
    most 1 % more.

  Raises:
    ValueError: levels outside 1..127, or block < 1.

  >>> c = qsgd(levels=1)
  >>> payload = c.encode(jax.random.key(0), jnp.array([0.0, -3.0]))
  >>> c.decode(payload, jax.ShapeDtypeStruct((2,), jnp.float32), None).tolist()
  [0.0, -3.0]

  Reference: Alistarh et al., "QSGD: Communication-Efficient SGD via Gradient
    Quantization and Encoding", arXiv 1610.02132. Its Elias coding is left out,
    since payloads have static shapes.
  """
  levels = checks.integer('qsgd: levels', levels, at_most=127)
  block = checks.integer('qsgd: block', block, at_most=_WHOLE_LEAF)

  def norms(x, reduce):
    # Squares of tiny or huge entries leave the range of float32. So all squares
    # are summed twice, of entries scaled up and of entries scaled down.
    up, down = reduce(
      jnp.square(x * _SCALE), jnp.square(x / _SCALE), join=jnp.add
    )
    norm = jnp.sqrt(up) / _SCALE
    return jnp.where(norm < 1, norm, jnp.sqrt(down) * _SCALE)

  def omega(n):
    length = min(n, block)
    return min(length / levels**2, math.sqrt(length) / levels)

  return _round_blocks(
    f'qsgd(levels={levels}, block={block})',
    levels,
    block,
    scales=norms,
    rounding=at_random,
    omega=omega,
  )


def ternary() -> Compressor:
  """Rounds each entry at random to -1, 0 or 1 times the largest magnitude (TernGrad).

      C(x)_i = M sign(x_i) floor(|x_i| / M + u_i),   M = max |x|,   u_i uniform in [0, 1)

  Returns:
    An unbiased compressor, omega = (sqrt(n) - 1) / 2. (The squared error of an
    entry is M |x_i| - x_i^2, and that of the largest is 0. If r M is the norm
    of the others, the relative error is at most `(r sqrt(n - 1) - r^2) / (1 +
    r^2)`.) Sends `ceil(n / 4) + 4` bytes per leaf.

  >>> c = ternary()
  >>> payload = c.encode(jax.random.key(0), jnp.array([0.0, -3.0]))
  >>> c.decode(payload, jax.ShapeDtypeStruct((2,), jnp.float32), None).tolist()
  [0.0, -3.0]

  Reference: Wen et al., "TernGrad: Ternary Gradients to Reduce Communication in
    Distributed Deep Learning", arXiv 1705.07878. Its clipping is left out,
    which would add a bias.
  """
  return _round_blocks(
    'ternary()',
    1,
    _WHOLE_LEAF,
    scales=largest_magnitude,
    rounding=at_random,
    omega=lambda n: (math.sqrt(n) - 1) / 2,
  )


def scaled_blocks(
  bits: int = 8, *, block: int = 256, stochastic: bool = False
) -> Compressor:
  """Rounds each entry to a level of its block's largest magnitude.

      C(x)_i = M round(s x_i / M) / s,   M = max |b|,   s = 2^(bits - 1) - 1

  Here b is the entry's block, and s the number of levels above zero.

  Args:
    bits: bits per entry: 2, 4 or 8.
    block: entries that share a scale, at most. They are adjacent in a vector.
      In a leaf [..., rows, columns] with a multiple of 32 rows they are adjacent
      rows of one column, or of a few if the leaf has less rows than `block`.
    stochastic: whether to round up or down at random, without bias, instead of
      to the nearest level.

  Returns:
    A compressor, contractive with delta = 1 / (1 + q^2), or if stochastic
    unbiased with omega = min(q^2, q). Here m = min(block, n) - 1 and q =
    sqrt(m) / (2 s): the largest entry is exact, and the error of another one is
    at most M / (2 s) and at most |x_i|. Sends `ceil(bits n / 8) + 4 ceil(n /
    block)` bytes per leaf, and for a matrix at most 1 % more.

  Raises:
    ValueError: bits other than 2, 4, 8, or block < 1.

  >>> c = scaled_blocks(4)
  >>> payload = c.encode(jax.random.key(0), jnp.array([0.4, -7.0, 2.8]))
  >>> c.decode(payload, jax.ShapeDtypeStruct((3,), jnp.float32), None).tolist()
  [0.0, -7.0, 3.0]

  Reference: Dettmers, "8-Bit Approximations for Parallelism in Deep Learning",
    arXiv 1511.04561, with linear levels.
  """
  checks.choice('scaled_blocks: bits', bits, (2, 4, 8))
  block = checks.integer('scaled_blocks: block', block, at_most=_WHOLE_LEAF)
  bits = int(bits)
  levels = 2 ** (bits - 1) - 1

  def q(n):
    return math.sqrt(min(n, block) - 1) / (2 * levels)

  return _round_blocks(
    f'scaled_blocks(bits={bits}, block={block}{", stochastic=True" if stochastic else ""})',
    levels,
    block,
    scales=largest_magnitude,
    rounding=at_random if stochastic else to_nearest,
    omega=(lambda n: min(q(n) ** 2, q(n))) if stochastic else None,
    delta=None if stochastic else lambda n: 1 / (1 + q(n) ** 2),
  )


def natural() -> Compressor:
  """Rounds each entry at random to one of the two nearest powers of two.

      C(x)_i = sign(x_i) 2^(a + 1) with probability |x_i| / 2^a - 1, else sign(x_i) 2^a

  for 2^a <= |x_i| < 2^(a + 1). On float32 this adds 23 random bits and keeps
  the exponent.

  Returns:
    An unbiased compressor, omega = 1 / 8. Sends `n + ceil(n / 8)` bytes per
    leaf: 9 bits per entry. Magnitudes that would round to 2^128, infinities and
    NaN decode to NaN.

  >>> c = natural()
  >>> payload = c.encode(jax.random.key(0), jnp.array([0.0, -4.0, 0.5]))
  >>> c.decode(payload, jax.ShapeDtypeStruct((3,), jnp.float32), None).tolist()
  [0.0, -4.0, 0.5]

  Reference: Horvath et al., "Natural Compression for Distributed Deep
    Learning", arXiv 1905.10988.
  """

  def encode(key, x):
    if _tiles.are_tiled(x.shape):
      return _one_pass.encode(tile_coder, key, x)
    flat = x.reshape(-1).astype(jnp.float32)
    return {
      'exponents': round_exponents(flat, random_words(key, flat.shape)),
      'signs': pack(flat < 0, 1),
    }

  def encode_tiles(tiles, draw):
    return {
      'exponents': round_exponents(tiles, draw()),
      'signs': _tiles.pack((tiles < 0).astype(jnp.uint32), 1),
    }

  def round_exponents(x, words):
    bits = magnitude_bits(x).astype(jnp.uint32) + (words >> 9)
    exponents = jnp.minimum((bits >> 23).astype(jnp.int32), 255)
    return exponents.astype(jnp.uint8)

  def decode(payload, like, key):
    if _tiles.are_tiled(like.shape):
      return _tiles.unsplit(decode_tiles(payload), like.shape)
    signs = unpack(payload['signs'], 1, like.size)
    return join_bits(payload['exponents'], signs).reshape(like.shape)

  def decode_tiles(payload):
    return join_bits(payload['exponents'], _tiles.unpack(payload['signs'], 1))

  def join_bits(exponents, signs):
    exponents = exponents.astype(jnp.int32)
    # The exponent 255 is infinity; with any bit in the mantissa it is NaN.
    nan = jnp.where(exponents == 255, 1 << 22, 0)
    bits = (signs.astype(jnp.int32) << 31) | (exponents << 23) | nan
    return jax.lax.bitcast_convert_type(bits, jnp.float32)

  tile_coder = _one_pass.TileCoder(encode_tiles, decode_tiles)
  return Compressor(
    'natural()',
    encode,
    decode,
    encode_with_error=functools.partial(_one_pass.with_error, tile_coder),
    sum_in_one_pass=functools.partial(_sum.in_one_pass, decode_tiles),
    omega=lambda n: 1 / 8,
  )


def largest_magnitude(x: jax.Array, reduce: Reduce) -> jax.Array:
  """Returns max |b| of each block; NaN if the block has one."""
  (largest,) = reduce(magnitude_bits(x), join=jnp.maximum)
  return jax.lax.bitcast_convert_type(largest, jnp.float32)


def to_nearest(levels: jax.Array, draw: _one_pass.Draw) -> jax.Array:
  """Rounds to the nearest integer."""
  return jnp.round(levels)


def at_random(levels: jax.Array, draw: _one_pass.Draw) -> jax.Array:
  """Rounds up or down at random, without bias."""
  return jnp.floor(levels + to_uniform(draw()))


def _round_blocks(
  name: str,
  levels: int,
  block: int,
  *,
  scales: Callable[[jax.Array, Reduce], jax.Array],
  rounding: Callable[[jax.Array, _one_pass.Draw], jax.Array],
  omega: Callable[[int], float] | None = None,
  delta: Callable[[int], float] | None = None,
) -> Compressor:
  """Returns a compressor that rounds entries to multiples of their block's scale / levels.

  Args:
    name: the compressor's name.
    levels: the levels above zero.
    block: entries that share a scale.
    scales: from the leaf and a function that reduces its blocks to the scale
      of each block.
    rounding: from real levels, and a function that draws random words for
      them, to integer levels.
    omega: see `Compressor`.
    delta: see `Compressor`.
  """
  bits = next(b for b in (2, 4, 8) if 2 * levels + 1 <= 2**b)

  def round_to_levels(x, scale, draw):
    level = rounding(levels * (x / jnp.where(scale > 0, scale, 1)), draw)
    # Clip, because the rounded quotient may exceed 1.
    return (jnp.clip(level, -levels, levels) + levels).astype(jnp.int32)

  def reduce_flat(*arrays, join):
    return [reduce_blocks(x, block, join) for x in arrays]

  def encode(key, x):
    coder = tile_coder(x.shape)
    if coder is not None:
      return _one_pass.encode(coder, key, x)

    flat = x.reshape(-1).astype(jnp.float32)
    scale = scales(flat, reduce_flat)
    rows = in_blocks(flat, block)
    draw = functools.partial(random_words, key, rows.shape)
    level = round_to_levels(rows, scale[:, None], draw)
    words = level.reshape(-1)[: x.size].astype(jnp.uint8)
    return {'levels': pack(words, bits), 'scales': scale}

  def tile_coder(shape):
    """Returns the coder of a leaf's tiles, or None if it is cut flat."""
    blocks = _tiles.blocks_of(shape, block, bits)
    if blocks is None:
      return None
    decode = functools.partial(decode_tiles, blocks)
    draws = rounding is not to_nearest
    if math.prod(shape) <= block:
      encode = functools.partial(encode_levels, blocks)
      return _one_pass.TileCoder(
        encode, decode, shared=scale_of_leaf, draws=draws
      )
    return _one_pass.TileCoder(
      functools.partial(encode_tiles, blocks),
      decode,
      groups=blocks.groups if blocks.columns == 1 else None,
      draws=draws,
    )

  def encode_tiles(blocks, tiles, draw):
    scale = scales(tiles, functools.partial(_tiles.reduce, blocks=blocks))
    return {**encode_levels(blocks, tiles, draw, scale), 'scales': scale}

  def encode_levels(blocks, tiles, draw, scale):
    scale = _tiles.expand(scale, blocks, tiles.shape[0])
    level = round_to_levels(tiles, scale, draw).astype(jnp.uint32)
    return {'levels': _tiles.pack(level, bits)}

  # The scale of a leaf is that of the scales of its parts.
  def scale_of_slab(tiles):
    columns = _tiles.Blocks(tiles.shape[0], 1)
    return scales(tiles, functools.partial(_tiles.reduce, blocks=columns))

  def reduce_whole(*arrays, join):
    reducer = jnp.max if join is jnp.maximum else jnp.sum
    return [reducer(x, keepdims=True) for x in arrays]

  scale_of_leaf = _one_pass.Shared(
    'scales', scale_of_slab, lambda parts: scales(parts, reduce_whole)
  )

  def decode(payload, like, key):
    coder = tile_coder(like.shape)
    if coder is not None:
      return _tiles.unsplit(coder.decode(payload), like.shape)

    words = unpack(payload['levels'], bits, like.size)
    level = (words.astype(jnp.int32) - levels).astype(jnp.float32)
    scale = payload['scales'] / levels
    decoded = in_blocks(level, block) * scale[:, None]
    return decoded.reshape(-1)[: like.size].reshape(like.shape)

  def decode_tiles(blocks, payload):
    level = _tiles.unpack(payload['levels'], bits).astype(jnp.int32) - levels
    scale = _tiles.expand(payload['scales'], blocks, level.shape[0])
    return level.astype(jnp.float32) * (scale / levels)

  def encode_with_error(shape):
    coder = tile_coder(shape)
    return coder and _one_pass.with_error(coder, shape)

  def sum_in_one_pass(shape):
    coder = tile_coder(shape)
    kernel = coder and _sum.in_one_pass(coder.decode, shape, coder.groups)
    return kernel or _sum.at_once(decode, shape)

  return Compressor(
    name,
    encode,
    decode,
    encode_with_error=encode_with_error,
    sum_in_one_pass=sum_in_one_pass,
    omega=omega,
    delta=delta,
  )

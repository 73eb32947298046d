"""Compressors that round small blocks of entries to floats of few bits, with a scale each."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp

from jax_dsgd._internal import checks
from jax_dsgd.compressors import _one_pass, _sum, _tiles
from jax_dsgd.compressors._bits import (
  in_blocks,
  magnitude_bits,
  pack,
  reduce_blocks,
  unpack,
)
from jax_dsgd.compressors._compressor import Compressor

_BIAS = 127  # of the exponents of float32 and of the OCP's scales
_NAN_POWER = 255  # the scale of blocks that are not finite, as a power of two
_NAN_E4M3 = 127  # and as e4m3
# Below this part of a leaf's largest magnitude, a block's scale in e4m3 has less
# than 3 bits after the point, or is 0.
_IMPRECISE = 2.0**-6 / 448


class _Numbers(NamedTuple):
  """Floats of few bits, without infinities.

  A magnitude is k 2^(e - m), with k < 2^(m + 1). Its code is its rank: 0, 1, 2,
  and so on. XLA has such types, but cannot compile e2m3 for CPU.

  Attributes:
    mantissa_bits: m.
    smallest_exponent: the least e. Below 2^e numbers are equally spaced.
    largest_code: the code of the largest magnitude.
  """

  mantissa_bits: int
  smallest_exponent: int
  largest_code: int

  def encode(self, magnitudes: jax.Array) -> jax.Array:
    """Returns the codes of the nearest magnitudes, int32; in the middle, the even one."""
    exponents = jnp.maximum(_exponents(magnitudes), self.smallest_exponent)
    k = jnp.round(magnitudes * _power_of_two(self.mantissa_bits - exponents))
    binades = exponents - self.smallest_exponent
    codes = (binades << self.mantissa_bits) + k.astype(jnp.int32)
    return jnp.clip(codes, 0, self.largest_code)

  def decode(self, codes: jax.Array) -> jax.Array:
    """Returns the magnitudes of int32 codes, float32."""
    binades = jnp.maximum((codes >> self.mantissa_bits) - 1, 0)
    k = codes - (binades << self.mantissa_bits)
    exponents = binades + self.smallest_exponent
    return k.astype(jnp.float32) * _power_of_two(exponents - self.mantissa_bits)


def _exponents(magnitudes: jax.Array) -> jax.Array:
  """Returns floor(log2 magnitude) as int32; 128 for infinity and NaN."""
  return (magnitude_bits(magnitudes) >> 23) - _BIAS


def _power_of_two(exponents: jax.Array) -> jax.Array:
  """Returns 2^exponent as float32, for exponents from -126 to 127."""
  return jax.lax.bitcast_convert_type((exponents + _BIAS) << 23, jnp.float32)


_E2M1 = _Numbers(mantissa_bits=1, smallest_exponent=0, largest_code=7)
_E2M3 = _Numbers(mantissa_bits=3, smallest_exponent=0, largest_code=31)
_E4M3 = _Numbers(mantissa_bits=3, smallest_exponent=-6, largest_code=126)
# The integers up to 7 are floats with a single exponent.
_INT4 = _Numbers(mantissa_bits=2, smallest_exponent=2, largest_code=7)


class _Scales(NamedTuple):
  """How blocks are scaled.

  Attributes:
    encode: from the largest magnitude of each block, float32, and the unit of the
      leaf to the scale of each block, uint8.
    decode: from these scales and the unit to float32; NaN if the block is not
      finite.
    unit: from the largest finite magnitudes of a leaf's parts to its unit; None if
      scales have no unit.
  """

  encode: Callable[[jax.Array, jax.Array | None], jax.Array]
  decode: Callable[[jax.Array, jax.Array | None], jax.Array]
  unit: Callable[[jax.Array], jax.Array] | None = None


def _powers_of_two(largest_exponent: int) -> _Scales:
  """Scales of the OCP: 2^(floor(log2 max |b|) - largest_exponent) for a block b."""

  def encode(largest, unit):
    exponents = _exponents(largest)
    scales = jnp.maximum(exponents - largest_exponent + _BIAS, 1)
    scales = jnp.where(exponents == 128, _NAN_POWER, scales)
    return scales.astype(jnp.uint8)

  def decode(scales, unit):
    scales = scales.astype(jnp.int32)
    powers = _power_of_two(scales - _BIAS)
    return jnp.where(scales == _NAN_POWER, jnp.nan, powers)

  return _Scales(encode, decode)


def _e4m3_scales(largest_number: float) -> _Scales:
  """Scales of NVFP4: max |b| / largest_number as e4m3, in units of one float32 per leaf."""

  def encode(largest, unit):
    ratios = largest / (largest_number * jnp.where(unit > 0, unit, 1))
    scales = jnp.where(jnp.isfinite(largest), _E4M3.encode(ratios), _NAN_E4M3)
    return scales.astype(jnp.uint8)

  def decode(scales, unit):
    scales = scales.astype(jnp.int32)
    in_units = jnp.where(scales == _NAN_E4M3, jnp.nan, _E4M3.decode(scales))
    return in_units * unit

  return _Scales(
    encode,
    decode,
    unit=lambda largest: jnp.max(largest) / (448 * largest_number),
  )


class _Format(NamedTuple):
  """A format, and the bounds of its errors.

  Attributes:
    bits: bits per entry, without the scales.
    numbers: what entries are rounded to.
    block: entries that share a scale.
    scales: how blocks are scaled.
    relative_error: an entry's error is at most this part of the entry,
    absolute_error: or at most this part of its block's largest magnitude.
    imprecise: except in blocks whose largest magnitude is below this part of the
      leaf's.
  """

  bits: int
  numbers: _Numbers
  block: int
  scales: _Scales
  relative_error: float
  absolute_error: float
  imprecise: float = 0.0

  def delta(self, n: int) -> float:
    """Returns `Compressor.delta` of leaves with n entries.

    The largest entry of a block meets the relative bound. So all that do not
    meet it lose at most (block - 1) absolute_error^2 of its square.
    """
    others = min(n, self.block) - 1
    of_block = (1 - self.relative_error**2) / (
      1 + others * self.absolute_error**2
    )
    return of_block / (1 + n * self.imprecise**2)


_FORMATS = {
  'mxfp8': _Format(8, _E4M3, 32, _powers_of_two(8), 1 / 8, 2.0**-18),
  'mxfp6': _Format(6, _E2M3, 32, _powers_of_two(2), 1 / 16, 1 / 64),
  'mxfp4': _Format(4, _E2M1, 32, _powers_of_two(2), 1 / 4, 1 / 16),
  # The scale of a block is up to 1/17 too small or 1/16 too large.
  'nvfp4': _Format(4, _E2M1, 16, _e4m3_scales(6), 1 / 5, 17 / 384, _IMPRECISE),
  'nvint4': _Format(
    4, _INT4, 16, _e4m3_scales(7), 1 / 16, 17 / 224, _IMPRECISE
  ),
}


def microscaled(format: str) -> Compressor:
  """Rounds entries to floats of few bits, in small blocks with a scale each.

      C(x)_i = s Q(x_i / s),   s = the scale of the entry's block

  Q rounds to the nearest number of the format, and cuts off at the largest. The
  last columns are |C(x) - x|^2 / |x|^2 for normal entries, and for entries of
  Student's t distribution with 3 degrees of freedom, which has heavy tails:

      format      largest   block   scale          bits per entry   normal   t(3)
      'mxfp8'     448       32      power of two   8.25             8.6e-4   1.2e-3
      'mxfp6'     7.5       32      power of two   6.25             8.0e-4   1.2e-3
      'mxfp4'     6         32      power of two   4.25             1.3e-2   2.0e-2
      'nvfp4'     6         16      e4m3           4.5              9.0e-3   7.9e-3
      'nvint4'    7         16      e4m3           4.5              7.4e-3   1.3e-2

  Use 4 bits where a few entries are much larger than the others: then
  `scaled_blocks(4)` loses four to ten times as much. At 8 bits `scaled_blocks`
  loses less, here 4 to 18 times. For more than two workers, let
  `compressed_mean` compress both ways (`server`): each value is rounded twice,
  where a ring of all-reduce would round it at each worker.

  Args:
    format: one of the names above. The numbers are e4m3, e2m3, e2m1 (0, 0.5, 1,
      1.5, 2, 3, 4 and 6) twice, and the integers.

  Returns:
    A contractive compressor. For normal and heavy-tailed entries it is much
    better than its delta, which is 0.84 for 'mxfp4'. Sends `ceil(bits n / 8) +
    ceil(n / block)` bytes per leaf, and 4 more with scales in e4m3. Blocks are
    adjacent entries; in a leaf [..., rows, columns] with a multiple of 32 rows,
    adjacent rows of a column. A block with an infinity or a NaN decodes to NaN.

  Raises:
    ValueError: another format.

  >>> c = microscaled('mxfp4')
  >>> payload = c.encode(jax.random.key(0), jnp.array([0.4, -7.0, 2.8]))
  >>> c.decode(payload, jax.ShapeDtypeStruct((3,), jnp.float32), None).tolist()
  [0.5, -6.0, 3.0]

  Reference: Open Compute Project, "OCP Microscaling Formats (MX) Specification",
    version 1.0; NVIDIA, "Pretraining Large Language Models with NVFP4", arXiv
    2509.25149; for 'nvint4' Chen et al., "INT v.s. FP: A Comprehensive Study of
    Fine-Grained Low-bit Quantization Formats", arXiv 2510.25602. The rules of the
    scales were taken from secondary texts.
  """
  checks.choice('microscaled: format', format, _FORMATS)
  chosen = _FORMATS[format]
  bits = chosen.bits
  block = chosen.block
  numbers = chosen.numbers
  scales = chosen.scales

  def to_words(x, scale):
    """Returns the codes of the nearest magnitudes, with the signs as the highest bit, int32."""
    codes = numbers.encode(jnp.abs(x) / jnp.where(scale > 0, scale, 1))
    return jnp.where(x < 0, codes | 2 ** (bits - 1), codes)

  def from_words(words, scale):
    magnitudes = numbers.decode(words & (2 ** (bits - 1) - 1))
    return jnp.where(words >> (bits - 1) == 1, -magnitudes, magnitudes) * scale

  def encode(key, x):
    if _tiles.are_tiled(x.shape):
      return _one_pass.encode(tile_coder, key, x)
    flat = x.reshape(-1).astype(jnp.float32)
    bits_of_largest = reduce_blocks(magnitude_bits(flat), block, jnp.maximum)
    largest = jax.lax.bitcast_convert_type(bits_of_largest, jnp.float32)
    shared = {'unit': scales.unit(finite(largest))} if scales.unit else {}
    scale = scales.encode(largest, shared.get('unit'))
    words = to_words(
      in_blocks(flat, block), scales.decode(scale, shared.get('unit'))[:, None]
    )
    words = words.reshape(-1)[: x.size].astype(jnp.uint8)
    return {'numbers': _in_parts(words, bits, pack), 'scales': scale, **shared}

  def finite(largest):
    return jnp.where(jnp.isfinite(largest), largest, 0)

  def decode(payload, like, key):
    if _tiles.are_tiled(like.shape):
      return _tiles.unsplit(decode_tiles(payload), like.shape)
    words = _join_parts(
      payload['numbers'], bits, functools.partial(unpack, n=like.size)
    )
    scale = scales.decode(payload['scales'], payload.get('unit'))[:, None]
    decoded = from_words(in_blocks(words, block).astype(jnp.int32), scale)
    return decoded.reshape(-1)[: like.size].reshape(like.shape)

  # A block of tiles is one column of 16 or 32 rows.

  def largest_of_blocks(tiles):
    blocks = tiles.reshape(-1, block // 8, 8, tiles.shape[-1])
    (largest,) = _tiles.reduce_rows(magnitude_bits(blocks), join=jnp.maximum)
    return jax.lax.bitcast_convert_type(largest, jnp.float32)

  def scale_of_tiles(scale, unit):
    """Returns the scale of each group, or of each of its four tiles, for every column."""
    scale = scales.decode(scale, unit)[:, None, None]
    if block == _tiles.ROWS:
      return scale
    return jnp.repeat(scale, block // 8, 0).reshape(-1, 4, 1, scale.shape[-1])

  def encode_tiles(tiles, draw, unit=None):
    scale = scales.encode(largest_of_blocks(tiles), unit)
    words = to_words(tiles, scale_of_tiles(scale, unit)).astype(jnp.uint32)
    return {'numbers': _in_parts(words, bits, _tiles.pack), 'scales': scale}

  def decode_tiles(payload):
    words = _join_parts(payload['numbers'], bits, _tiles.unpack)
    scale = scale_of_tiles(payload['scales'], payload.get('unit'))
    return from_words(words.astype(jnp.int32), scale)

  def largest_of_slab(tiles):
    return jnp.max(finite(largest_of_blocks(tiles)), axis=0, keepdims=True)

  tile_coder = _one_pass.TileCoder(
    encode_tiles,
    decode_tiles,
    shared=scales.unit
    and _one_pass.Shared('unit', largest_of_slab, scales.unit),
    draws=False,
  )
  return Compressor(
    f'microscaled({format!r})',
    encode,
    decode,
    encode_with_error=functools.partial(_one_pass.with_error, tile_coder),
    sum_in_one_pass=functools.partial(_sum.in_one_pass, decode_tiles),
    delta=chosen.delta,
  )


def _in_parts(
  words: jax.Array, bits: int, pack: Callable[[jax.Array, int], jax.Array]
) -> list[jax.Array]:
  """Packs words; those of 6 bits as their low 4 and their high 2 bits."""
  if bits != 6:
    return [pack(words, bits)]
  return [pack(words & 15, 4), pack(words >> 4, 2)]


def _join_parts(
  parts: list[jax.Array],
  bits: int,
  unpack: Callable[[jax.Array, int], jax.Array],
) -> jax.Array:
  """Returns the words that `_in_parts` packed."""
  if bits != 6:
    return unpack(parts[0], bits)
  low, high = parts
  return unpack(low, 4) | (unpack(high, 2) << 4)

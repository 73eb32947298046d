"""A compressor of activations: one scale per feature."""

from __future__ import annotations

import math

import jax
import jax.numpy as jnp

from jax_dsgd._internal import checks
from jax_dsgd.compressors._bits import magnitude_bits
from jax_dsgd.compressors._compressor import Compressor

_ROUNDING = 2.0**-9  # of a bfloat16, relative


def scaled_features(bits: int = 4, *, symmetric: bool = False) -> Compressor:
  """Rounds activations to levels of each feature's largest magnitude (AQ-SGD).

      C(x)_if = d_f clip(round(x_if / d_f), -s, s - 1),   d_f = max_i |x_if| / s,   s = 2^(bits - 1)

  Here f is the last axis of the leaf, and i all others: a scale is shared by
  all examples and positions. A leaf with one axis has one scale. Use it for
  activations and their gradients, whose features differ in size.

  The published levels are not symmetric: s d does not exist, so that with 2
  bits a positive maximum loses half of its size. The symmetric ones are -s d to
  s d with s = 2^(bits - 1) - 1.

  Args:
    bits: bits per entry, from 2 to 8.
    symmetric: whether to use as many levels above zero as below.

  Returns:
    A contractive compressor. Its largest entries have an error of at most t =
    1 / s (symmetric: 0) of their size, and the others at most half a level; so
    delta = (1 - t^2) / (1 + (n - 1) / (4 s^2)), less a little because d is
    rounded to bfloat16. Sends, for a leaf [..., F] with a multiple of 8 entries
    m per feature, `F (bits m / 8 + 2)` bytes.

  Raises:
    ValueError: bits outside 2..8.

  >>> x = jnp.array([1.0, -1.0, 0.5, -0.5, 0.2])
  >>> like = jax.ShapeDtypeStruct((5,), jnp.float32)
  >>> for c in (scaled_features(2), scaled_features(2, symmetric=True)):
  ...   print(c.decode(c.encode(jax.random.key(0), x), like, None))
  [ 0.5 -1.   0.5 -0.5  0. ]
  [ 1. -1.  0.  0.  0.]

  Reference: Wang et al., "Fine-tuning Language Models over Slow Networks using
    Activation Compression with Guarantees", arXiv 2206.01299. It sends float16
    scales, in which the gradients of a mean loss would vanish.
  """
  bits = checks.integer('scaled_features: bits', bits, at_least=2, at_most=8)
  lowest = 2 ** (bits - 1) - bool(symmetric)
  highest = 2 ** (bits - 1) - 1

  def encode(key, x):
    rows = x.reshape(_rows_of(x.shape)).astype(jnp.float32)
    # As integers, because XLA's maximum of floats may lose a NaN on CPU; in two
    # steps, which is faster there.
    magnitudes = jnp.max(_in_groups(magnitude_bits(rows), 8), axis=1)
    largest = jax.lax.bitcast_convert_type(
      jnp.max(magnitudes, axis=0, keepdims=True), jnp.float32
    )
    # Few significant bits make `step * level` exact, so that a sender and its
    # receiver add the same number to what they remember.
    step = (largest / lowest).astype(jnp.bfloat16)
    divisor = jnp.where(step > 0, step, 1).astype(jnp.float32)
    level = jnp.clip(jnp.round(rows / divisor), -lowest, highest)
    words = (level + lowest).astype(jnp.uint8)
    return {'levels': _pack(words, bits), 'steps': step}

  def decode(payload, like, key):
    rows, _ = _rows_of(like.shape)
    words = _unpack(payload['levels'], bits, rows)
    level = words.astype(jnp.float32) - lowest
    return (level * payload['steps'].astype(jnp.float32)).reshape(like.shape)

  def delta(n):
    largest_error = _ROUNDING + (highest < lowest) / lowest
    others = (n - 1) * ((1 + _ROUNDING) / (2 * lowest)) ** 2
    return (1 - largest_error**2) / (1 + others)

  return Compressor(
    f'scaled_features(bits={bits}{", symmetric=True" if symmetric else ""})',
    encode,
    decode,
    by_feature=True,
    delta=delta,
  )


def _rows_of(shape: tuple[int, ...]) -> tuple[int, int]:
  """Returns the entries per feature, and the features."""
  features = shape[-1] if len(shape) > 1 else 1
  return math.prod(shape) // features, features


def _pack(words: jax.Array, bits: int) -> list[jax.Array]:
  """Packs words [rows, F] below 2^bits into bytes, each with several rows of a feature.

  Of 3 bits, 2 are packed four to a byte, and the last one eight to a byte.

  >>> [part.tolist() for part in _pack(jnp.array([[1], [2], [7]], jnp.uint8), 3)]
  [[[57]], [[4]]]
  """
  parts = []
  for width in _widths(bits):
    part = _in_groups(words & jnp.uint8(2**width - 1), 8 // width)
    shifts = jnp.arange(0, 8, width, dtype=jnp.uint8)[None, :, None]
    parts.append(jnp.sum(part << shifts, axis=1, dtype=jnp.uint8))
    words = words >> min(width, 7)
  return parts


def _unpack(parts: list[jax.Array], bits: int, rows: int) -> jax.Array:
  """Returns the words [rows, F] that `_pack` packed."""
  words = jnp.zeros((), jnp.uint8)
  start = 0
  for part, width in zip(parts, _widths(bits), strict=True):
    shifts = jnp.arange(0, 8, width, dtype=jnp.uint8)[None, :, None]
    digits = part[:, None] >> shifts & jnp.uint8(2**width - 1)
    words |= digits.reshape(-1, part.shape[1])[:rows] << start
    start += width
  return words


def _widths(bits: int) -> list[int]:
  """Returns powers of two that add up to the bits: 6 is 4 + 2."""
  return [width for width in (8, 4, 2, 1) if bits & width]


def _in_groups(rows: jax.Array, size: int) -> jax.Array:
  """Returns rows [rows, F] in groups [groups, size, F], the last one padded with zeros."""
  padded = jnp.pad(rows, ((0, -len(rows) % size), (0, 0)))
  return padded.reshape(-1, size, rows.shape[1])

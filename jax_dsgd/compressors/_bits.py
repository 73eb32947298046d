"""Words of few bits, reductions over blocks, and fast random bits."""

from __future__ import annotations

import functools
import math
from collections.abc import Callable

import jax
import jax.numpy as jnp
import numpy as np

Join = Callable[[jax.Array, jax.Array], jax.Array]  # jnp.maximum or jnp.add


def pack(words: jax.Array, bits: int) -> jax.Array:
  """Packs words below 2^bits into bytes, the first in the lowest bits.

  >>> pack(jnp.array([1, 2, 3], jnp.uint8), 4).tolist()
  [33, 3]
  """
  if bits == 8:
    return words
  per_byte = 8 // bits

  def by_sum(words):
    groups = jnp.pad(words, (0, -words.size % per_byte)).reshape(-1, per_byte)
    return jnp.sum(groups << _shifts(bits), axis=1, dtype=jnp.uint8)

  return jax.lax.platform_dependent(
    words.astype(jnp.uint8),
    tpu=functools.partial(pack_by_product, bits=bits),
    default=by_sum,
  )


def unpack(packed: jax.Array, bits: int, n: int) -> jax.Array:
  """Returns the first n words that `pack` packed."""
  if bits == 8:
    return packed

  def by_shifts(packed):
    words = (packed[:, None] >> _shifts(bits)) & jnp.uint8(2**bits - 1)
    return words.reshape(-1)[:n]

  return jax.lax.platform_dependent(
    packed,
    tpu=functools.partial(unpack_by_product, bits=bits, n=n),
    default=by_shifts,
  )


def _shifts(bits: int) -> jax.Array:
  return bits * jnp.arange(8 // bits, dtype=jnp.uint8)[None, :]


# XLA for TPU compiles for minutes if an array's last axis has 2 or 8 entries,
# and keeps it in up to 64 times its memory. So there 128 bytes are made of their
# words by a matrix product, which is exact: the words and the powers of two fit
# into bfloat16, and the bytes into float32.


def pack_by_product(words: jax.Array, bits: int) -> jax.Array:
  """Returns the same as `pack`."""
  powers = _powers(bits)
  padded = jnp.pad(words, (0, -words.size % len(powers)))
  rows = padded.reshape(-1, len(powers)).astype(jnp.bfloat16)
  packed = jnp.dot(rows, powers, preferred_element_type=jnp.float32)
  size = -(-words.size * bits // 8)
  return packed.astype(jnp.int32).astype(jnp.uint8).reshape(-1)[:size]


def unpack_by_product(packed: jax.Array, bits: int, n: int) -> jax.Array:
  """Returns the same as `unpack`."""
  copies = (_powers(bits) > 0).T.astype(jnp.bfloat16)
  padded = jnp.pad(packed, (0, -packed.size % len(copies)))
  rows = padded.reshape(-1, len(copies)).astype(jnp.bfloat16)
  repeated = jnp.dot(rows, copies, preferred_element_type=jnp.float32)
  position = jax.lax.broadcasted_iota(jnp.int32, repeated.shape, 1)
  shifted = repeated.astype(jnp.int32) >> (bits * (position % (8 // bits)))
  return (shifted & (2**bits - 1)).astype(jnp.uint8).reshape(-1)[:n]


def _powers(bits: int) -> jax.Array:
  """Returns the matrix [words, 128] whose product with words is the bytes that they fill."""
  per_byte = 8 // bits
  word, byte = np.indices((128 * per_byte, 128))
  powers = 2.0 ** (bits * (word % per_byte))
  return jnp.asarray(powers * (word // per_byte == byte), jnp.bfloat16)


def in_blocks(flat: jax.Array, block: int) -> jax.Array:
  """Returns rows of `block` entries, or one shorter row; the last row is padded with zeros."""
  block = min(block, flat.size)
  return jnp.pad(flat, (0, -flat.size % block)).reshape(-1, block)


def magnitude_bits(x: jax.Array) -> jax.Array:
  """Returns the bits of |x| of float32 as int32.

  They are in the order of |x|, with NaN as the largest: no maximum of them
  loses a NaN.
  """
  return jax.lax.bitcast_convert_type(x, jnp.int32) & jnp.int32(0x7FFFFFFF)


def reduce_blocks(flat: jax.Array, block: int, join: Join) -> jax.Array:
  """Reduces each block of a flat array with `jnp.maximum` or `jnp.add`.

  The last block may be shorter. The reduction joins strips of columns, because
  XLA on CPU reduces along a row entry by entry, which takes 20 times as long.

  >>> reduce_blocks(jnp.ones(70), 32, jnp.add).tolist()
  [32.0, 32.0, 6.0]
  """
  n = flat.size
  if block >= n > _piece(join):
    # One long block: reduce its pieces first.
    return _reduce_rows(reduce_blocks(flat, _piece(join), join)[None], join)
  full = n - n % block
  parts = [flat[:full].reshape(-1, block), flat[full:].reshape(1, -1)]
  return jnp.concatenate(
    [_reduce_rows(part, join) for part in parts if part.size]
  )


def _reduce_rows(rows: jax.Array, join: Join) -> jax.Array:
  """Reduces each row of [R, n] to [R]."""
  reduce = (
    jnp.max
    if join is jnp.maximum
    else functools.partial(jnp.sum, dtype=rows.dtype)
  )
  n = rows.shape[1]

  # Long rows: reduce pieces of them, and then the results.
  piece = _piece(join)
  if n > piece and n % piece == 0:
    return reduce(
      _reduce_rows(rows.reshape(-1, piece), join).reshape(rows.shape[0], -1),
      axis=1,
    )

  # Join up to 8 strips of columns of equal width; short rows are reduced
  # directly.
  count = min(8, n // 32)
  if count < 2:
    return reduce(rows, axis=1)
  width = n // count
  strips = [rows[:, i * width : (i + 1) * width] for i in range(count)]
  joined = _reduce_rows(functools.reduce(join, strips), join)
  rest = rows[:, count * width :]
  return join(joined, reduce(rest, axis=1)) if rest.size else joined


def _piece(join: Join) -> int:
  # The fastest in measurements on CPU
  return 256 if join is jnp.maximum else 512


def random_words(key: jax.Array, shape: tuple[int, ...]) -> jax.Array:
  """Returns random uint32 words: a hash of the index and of two words of the key.

  Threefry takes 20 times as long as the quantizer that uses the words. The hash
  is the finalizer of murmur3, with the second word of the key between its
  multiplications. By statistical tests it is uniform, and independent between
  keys. It is not cryptographic.

  >>> random_words(jax.random.key(0), (3,)).dtype
  dtype('uint32')
  """
  return hash_words(flat_index(shape), *seeds(key))


def seeds(key: jax.Array) -> jax.Array:
  """Returns two random words, uint32 [2], for `hash_words`."""
  return jax.random.bits(key, (2,), jnp.uint32)


def hash_words(
  index: jax.Array, first: jax.Array, second: jax.Array
) -> jax.Array:
  """Returns the random words of the entries at flat indices."""
  words = index ^ first
  words = (words ^ (words >> 16)) * jnp.uint32(0x85EBCA6B) + second
  words = (words ^ (words >> 13)) * jnp.uint32(0xC2B2AE35)
  words = (words ^ (words >> 16)) * jnp.uint32(0x21F0AAAD)
  return words ^ (words >> 15)


def flat_index(shape: tuple[int, ...]) -> jax.Array:
  """Returns each entry's index in the flat array, uint32.

  It is computed from one index per axis, because TPU copies an array to reshape
  it.
  """
  index = jnp.zeros(shape, jnp.uint32)
  for axis in range(len(shape)):
    stride = jnp.uint32(math.prod(shape[axis + 1 :]) % 2**32)
    index += stride * jax.lax.broadcasted_iota(jnp.uint32, shape, axis)
  return index


def to_uniform(words: jax.Array) -> jax.Array:
  """Returns uniform float32 in [0, 1) from random words."""
  return (words >> 8).astype(jnp.int32).astype(jnp.float32) * jnp.float32(
    2.0**-24
  )

"""Compressors that send one bit per entry."""

from __future__ import annotations

from collections.abc import Callable

import jax
import jax.numpy as jnp

from jax_dsgd.compressors import _one_pass, _sum, _tiles
from jax_dsgd.compressors._bits import pack, unpack
from jax_dsgd.compressors._compressor import Compressor


def mean_magnitude(x: jax.Array) -> jax.Array:
  """Returns mean |x|, the scale that makes the sign a contraction."""
  return jnp.mean(jnp.abs(x))


def unit_magnitude(x: jax.Array) -> jax.Array:
  """Returns 1, the scale of a vote; 0 if all entries are zero, and NaN if any entry is."""
  # A sum and not a maximum, which loses a NaN where XLA splits it over threads
  # on CPU.
  return jnp.sign(jnp.sum(jnp.abs(x)))


def scaled_sign(
  *, magnitude: Callable[[jax.Array], jax.Array] = mean_magnitude
) -> Compressor:
  """Sends the sign of every entry and one magnitude per leaf.

      C(x) = magnitude(x) sign(x),   with sign(0) = sign(-0) = 1

  Signs are packed eight to a byte. A leaf of zeros decodes to zeros, because
  its magnitude is 0.

  Args:
    magnitude: from the float32 leaf to a scalar: `mean_magnitude`, or
      `unit_magnitude` for votes. For a matrix it gets the mean |x| of groups of
      32 entries instead, which both reduce to the same scalar.

  Returns:
    A biased compressor. With `mean_magnitude` it is contractive, with delta =
    |x|_1^2 / (n |x|_2^2) >= 1 / n. Sends `ceil(n / 8) + 4` bytes per leaf.

  >>> c = scaled_sign()
  >>> payload = c.encode(jax.random.key(0), jnp.array([1.0, -3.0]))
  >>> c.decode(payload, jax.ShapeDtypeStruct((2,), jnp.float32), None).tolist()
  [2.0, -2.0]

  Reference: Karimireddy et al., "Error Feedback Fixes SignSGD and other
    Gradient Compression Schemes", arXiv 1901.09847.
  """

  def encode(key, x):
    if _tiles.are_tiled(x.shape):
      tiles = _tiles.split(x)
      bits, means = _pack_signs(tiles)
      return {'bits': bits, 'magnitude': magnitude(means)}
    flat = x.reshape(-1).astype(jnp.float32)
    return {'bits': pack(flat >= 0, 1), 'magnitude': magnitude(flat)}

  def decode(payload, like, key):
    if _tiles.are_tiled(like.shape):
      return _tiles.unsplit(decode_tiles(payload), like.shape)
    signs = unpack_signs(payload['bits'], like.size)
    return (payload['magnitude'] * signs).reshape(like.shape)

  def decode_tiles(payload):
    words = payload['bits'][:, :, None]
    masks = jnp.uint32(1) << _tiles.shifts(1, (1, 4, 8, words.shape[-1]))
    positive = words & masks != 0
    return jnp.where(positive, payload['magnitude'], -payload['magnitude'])

  def encode_with_error(shape):
    if not _one_pass.can_run(shape):
      return None

    def pack_slab(tiles, index, scalars):
      return *_pack_signs(tiles), tiles.reshape(-1, tiles.shape[-1])

    def subtract(tiles, index, scalars):
      rows = tiles.reshape(-1, tiles.shape[-1])
      scale = scalars[0][0, 0]
      return rows - jnp.where(rows >= 0, scale, -scale)

    def encode(key, x):
      # The first pass also writes x, which is often a sum that the second one
      # would compute again.
      bits, means, x = _one_pass.in_one_pass(pack_slab, x)
      scale = magnitude(means)
      error = _one_pass.in_one_pass(subtract, x, [scale.astype(jnp.float32)])
      return {'bits': bits, 'magnitude': scale}, error

    return _one_pass.PadsRows(encode)

  def sum_in_one_pass(shape):
    return _sum.in_one_pass(decode_tiles, shape) or _sum.at_once(decode, shape)

  is_mean = magnitude is mean_magnitude
  return Compressor(
    name='scaled_sign()'
    if is_mean
    else f'scaled_sign(magnitude={magnitude.__name__})',
    encode=encode,
    decode=decode,
    encode_with_error=encode_with_error,
    sum_in_one_pass=sum_in_one_pass,
    delta=(lambda n: 1.0 / n) if is_mean else None,
  )


def _pack_signs(tiles: jax.Array) -> tuple[jax.Array, jax.Array]:
  """Returns the packed signs of tiles, and the mean |x| of each column of a group, in one pass."""
  bits = (tiles >= 0).astype(jnp.uint32) << _tiles.shifts(1, tiles.shape)
  words, sums = _tiles.reduce_rows(bits, jnp.abs(tiles), join=jnp.add)
  return words[:, None], sums / _tiles.ROWS


def unpack_signs(bits: jax.Array, n: int) -> jax.Array:
  """Returns n signs, -1.0 or 1.0, from the packed bits of `x >= 0`.

  >>> unpack_signs(pack(jnp.array([3.0, -2.0]) >= 0, 1), 2).tolist()
  [1.0, -1.0]
  """
  positive = unpack(bits, 1, n)
  return 2.0 * positive.astype(jnp.float32) - 1.0

"""The 2-bit code of SparseLoCo."""

from __future__ import annotations

import jax
import jax.numpy as jnp

from jax_dsgd.compressors._bits import pack, unpack
from jax_dsgd.compressors._compressor import Compressor


def binned() -> Compressor:
  """Sends each entry as one of four bins, and the mean of each bin.

      bin_i = clip(round((x_i - mean x) / (1.5 std x)) + 2, 0, 3)
      C(x)_i = the mean of the entries in bin_i; 0 if one of them is 0

  Use it with error feedback for the values of a sparse compressor, see `then`.
  Unlike `scaled_sign`, it keeps zeros at zero.

  Returns:
    A biased compressor whose error is at most |x|. Sends `ceil(n / 4) + 16`
    bytes per leaf.

  >>> c = binned()
  >>> payload = c.encode(jax.random.key(0), jnp.array([0.0, 0.5, 4.0, 6.0, -5.0, -5.0]))
  >>> c.decode(payload, jax.ShapeDtypeStruct((6,), jnp.float32), None).tolist()
  [0.0, 0.0, 5.0, 5.0, -5.0, -5.0]

  Reference: the code of SparseLoCo, see `algorithms.sparse_loco`. There a bin
    that holds zeros and other entries decodes to its mean too.
  """

  def encode(key, x):
    flat = x.reshape(-1).astype(jnp.float32)
    # Scale before squaring. With ddof=1, two entries would always share a bin.
    largest = jnp.max(jnp.abs(flat))
    scaled = flat / jnp.where(largest > 0, largest, 1)
    width = 1.5 * jnp.std(scaled, ddof=int(flat.size > 2))
    offsets = (scaled - scaled.mean()) / jnp.where(width > 0, width, 1)
    bins = jnp.clip(jnp.round(offsets) + 2, 0, 3).astype(jnp.uint8)

    def mean_of(number):
      members = bins == number
      total = jnp.sum(jnp.where(members, flat, 0))
      count = jnp.maximum(members.sum(dtype=jnp.float32), 1)
      has_zero = jnp.any(members & (flat == 0))
      return jnp.where(has_zero & jnp.isfinite(total), 0, total / count)

    # One bin at a time, so that there is no copy of the leaf per bin.
    means = jax.lax.map(mean_of, jnp.arange(4, dtype=jnp.uint8))
    return {'bins': pack(bins, 2), 'means': means}

  def decode(payload, like, key):
    bins = unpack(payload['bins'], 2, like.size)
    means = payload['means']
    lower = jnp.where(bins == 0, means[0], means[1])
    upper = jnp.where(bins == 2, means[2], means[3])
    return jnp.where(bins < 2, lower, upper).reshape(like.shape)

  return Compressor(name='binned()', encode=encode, decode=decode)

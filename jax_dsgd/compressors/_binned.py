"""The 2-bit code of SparseLoCo."""

from __future__ import annotations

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

    members = bins[None] == jnp.arange(4, dtype=jnp.uint8)[:, None]  # [4, n]
    sums = jnp.sum(jnp.where(members, flat[None], 0), axis=1)
    counts = jnp.maximum(members.sum(axis=1, dtype=jnp.float32), 1)
    has_zero = jnp.any(members & (flat[None] == 0), axis=1)
    means = jnp.where(has_zero & jnp.isfinite(sums), 0, sums / counts)
    return {'bins': pack(bins, 2), 'means': means}

  def decode(payload, like, key):
    bins = unpack(payload['bins'], 2, like.size)
    values = jnp.select([bins == i for i in range(4)], list(payload['means']))
    return values.reshape(like.shape)

  return Compressor(name='binned()', encode=encode, decode=decode)

"""Two bits per entry, with the levels that are best for a normal distribution."""

from __future__ import annotations

import jax.numpy as jnp

from jax_dsgd._internal import checks
from jax_dsgd.compressors._bits import in_blocks, pack, reduce_blocks, unpack
from jax_dsgd.compressors._compressor import Compressor

# The Lloyd-Max levels of N(0, 1) are +-0.4528 and +-1.5104.
_THRESHOLD = 0.9816
_LOW = 0.3


def four_levels(*, block: int = 256) -> Compressor:
  """Sends each entry's sign, and whether it is large or small in its block.

      q_i = sign(x_i) (1 if |x_i| > 0.98 rms(b) else 0.3);   C(b) = q <b, q> / |q|^2

  Here b is the entry's block. This is the Lloyd-Max quantizer of a normal
  distribution, whose relative squared error is 0.12, with a least-squares scale.
  Use it with error feedback, and after a rotation (`transforms.hadamard_basis`) if
  entries have heavy tails. Unlike `scaled_blocks(2)` it uses all four codes, but
  keeps zeros only where a whole block is zero.

  Args:
    block: adjacent entries of the flattened leaf that share a scale.

  Returns:
    A contractive compressor, delta = 0.6 / min(block, n). Sends `ceil(n / 4) + 4
    ceil(n / block)` bytes per leaf.

  Raises:
    ValueError: block < 1.

  >>> c = four_levels()
  >>> payload = c.encode(jax.random.key(0), jnp.array([2.0, -4.0, 9.0, -11.0]))
  >>> print(c.decode(payload, jax.ShapeDtypeStruct((4,), jnp.float32), None).round(2))
  [  3.  -3.  10. -10.]
  """
  block = checks.integer('four_levels: block', block)

  def encode(key, x):
    flat = x.reshape(-1).astype(jnp.float32)
    sizes = jnp.full(-(-x.size // block), block, jnp.float32)
    sizes = sizes.at[-1].set(x.size % block or block)

    # Scale before squaring.
    largest = reduce_blocks(jnp.abs(flat), block, jnp.maximum)
    magnitudes = in_blocks(jnp.abs(flat), block)
    magnitudes /= jnp.where(largest > 0, largest, 1)[:, None]
    rms = jnp.sqrt(jnp.sum(magnitudes**2, axis=1) / sizes)
    is_high = magnitudes > _THRESHOLD * rms[:, None]

    # Least squares, without the padding of the last block.
    product = jnp.sum(jnp.where(is_high, magnitudes, _LOW * magnitudes), axis=1)
    highs = is_high.sum(axis=1, dtype=jnp.float32)
    scales = largest * (product / (highs + _LOW**2 * (sizes - highs)))

    codes = 2 * is_high.reshape(-1)[: x.size].astype(jnp.uint8)
    codes += (flat < 0).astype(jnp.uint8)
    return {'levels': pack(codes, 2), 'scales': scales}

  def decode(payload, like, key):
    codes = in_blocks(unpack(payload['levels'], 2, like.size), block)
    scales = payload['scales'][:, None]
    magnitudes = jnp.where(codes >= 2, scales, _LOW * scales)
    decoded = jnp.where(codes & 1 == 1, -magnitudes, magnitudes)
    return decoded.reshape(-1)[: like.size].reshape(like.shape)

  return Compressor(
    name=f'four_levels(block={block})',
    encode=encode,
    decode=decode,
    # The largest entry has level 1, so <b, q>^2 >= 2 * 0.3 |b|^2.
    delta=lambda n: 2 * _LOW / min(block, n),
  )

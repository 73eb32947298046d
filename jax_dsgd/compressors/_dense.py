"""Compressors that send every entry as a float: unchanged, or in a narrower dtype."""

from __future__ import annotations

import jax
import jax.numpy as jnp

from jax_dsgd._internal import checks
from jax_dsgd.compressors._compressor import Compressor


def identity() -> Compressor:
  """Sends the leaf unchanged, in its own dtype: C(x) = x.

  Means compress float32, also for bfloat16 parameters, because their memories
  are float32. There `cast('bfloat16')` sends half as much.

  Returns:
    A compressor that is summable, unbiased with omega 0 and contractive with
    delta 1. Sends `n * itemsize` bytes per leaf.

  >>> c = identity()
  >>> c.encode(jax.random.key(0), jnp.array([1.0, -2.0])).tolist()
  [1.0, -2.0]
  """
  return Compressor(
    name='identity()',
    encode=lambda key, x: x,
    decode=lambda payload, like, key: payload.reshape(like.shape),
    summable=True,
    omega=lambda n: 0.0,
    delta=lambda n: 1.0,
  )


_WORDS = {
  'bfloat16': jnp.uint16,
  'float8_e4m3fn': jnp.uint8,
  'float8_e5m2': jnp.uint8,
}


def cast(dtype: str = 'bfloat16') -> Compressor:
  """Sends the leaf rounded to a narrower float: C(x) = dtype(x).

  The bits are sent as unsigned integers, because compilers move float
  conversions across collectives and would then send the wide values. So
  payloads are gathered, and never summed in the narrow dtype.

  Args:
    dtype: 'bfloat16' (2 bytes per entry), 'float8_e4m3fn' or 'float8_e5m2' (1
      byte per entry; entries beyond their range, 448 and 57344, overflow).

  Returns:
    A compressor. bfloat16 is contractive with delta `1 - 2^-16`; the others
    declare nothing. Sends `n * itemsize` bytes per leaf.

  Raises:
    ValueError: another dtype.

  >>> c = cast('bfloat16')
  >>> payload = c.encode(jax.random.key(0), jnp.array([1.0, 1.001]))
  >>> payload.dtype, c.decode(payload, jax.ShapeDtypeStruct((2,), jnp.float32), None).tolist()
  (dtype('uint16'), [1.0, 1.0])
  """
  checks.choice('cast: dtype', dtype, _WORDS)

  def encode(key, x):
    return jax.lax.bitcast_convert_type(x.astype(dtype), _WORDS[dtype])

  def decode(payload, like, key):
    narrow = jax.lax.bitcast_convert_type(payload, jnp.dtype(dtype))
    return narrow.astype(jnp.float32).reshape(like.shape)

  return Compressor(
    name=f'cast({dtype!r})',
    encode=encode,
    decode=decode,
    delta=(lambda n: 1 - 2.0**-16) if dtype == 'bfloat16' else None,
  )

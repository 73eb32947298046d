"""Two compressors in a row."""

from __future__ import annotations

from collections.abc import Callable

import jax
import jax.numpy as jnp

from jax_dsgd._internal import checks
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.compressors._compressor import Compressor, Like, Payload


def then(first: Compressor, second: Compressor) -> Compressor:
  """Compresses the values that a sparse compressor sends with another compressor.

      C(x) = x's chosen entries, as `second` sends them, else 0

  Use it to send few entries, and these in few bits: `then(top_k(0.01),
  scaled_sign())`. Indices are sent as they are.

  Args:
    first: chooses entries, such as `top_k`, `block_top_k` or `random_k`.
    second: a compressor for their values.

  Returns:
    A compressor; contractive with delta = delta_1 delta_2 if both are. Sends the
    indices of `first`, and the payload of `second` for its values.

  >>> from jax_dsgd import compressors
  >>> c = then(compressors.top_k(k=2), compressors.scaled_sign())
  >>> payload = c.encode(jax.random.key(0), jnp.array([1.0, -3.0, 5.0, 0.5]))
  >>> c.decode(payload, jax.ShapeDtypeStruct((4,), jnp.float32), None).tolist()
  [0.0, -4.0, 4.0, 0.0]

  Reference: Wang et al., "CocktailSGD", ICML 2023, composes three.
  """
  example = 'a compressor, such as compressors.top_k(0.01)'
  checks.instance('then: first', first, Compressor, example)
  checks.instance('then: second', second, Compressor, example)

  def encode(key, x):
    payload = first.encode(key, x)
    return jax.tree.map(
      lambda v: second.encode(key, v) if _is_value(v) else v, payload
    )

  def restore(payload, like, key):
    """Returns the payload of `first`, from one payload."""
    shapes = _payload_shapes(first, like)
    parts = jax.tree.structure(shapes).flatten_up_to(payload)
    restored = [
      second.decode(part, shape, key) if _is_value(shape) else part
      for part, shape in zip(parts, jax.tree.leaves(shapes), strict=True)
    ]
    return jax.tree.unflatten(jax.tree.structure(shapes), restored)

  def decode(payload, like, key):
    return first.decode(restore(payload, like, key), like, key)

  return Compressor(
    name=f'then({first!r}, {second!r})',
    encode=encode,
    decode=decode,
    decode_sum=_decode_sum(first, restore),
    shared_key=first.shared_key or second.shared_key,
    delta=_delta(first, second),
    senders=first.senders,
  )


def _decode_sum(
  first: Compressor, restore: Callable[[Payload, Like, jax.Array], Payload]
) -> Callable[[Payload, Like, jax.Array], jax.Array] | None:
  sum_of_first = first.decode_sum
  if sum_of_first is None:
    return None

  def decode_sum(payloads, like, key):
    restored = jax.vmap(lambda payload: restore(payload, like, key))(payloads)
    return sum_of_first(restored, like, key)

  return decode_sum


def _delta(
  first: Compressor, second: Compressor
) -> Callable[[int], float] | None:
  """Returns delta_1 delta_2: what is lost of chosen entries is orthogonal to the others."""
  first_delta = first.delta
  second_delta = second.delta
  if first_delta is None or second_delta is None:
    return None

  def delta(n):
    like = jax.ShapeDtypeStruct((n,), jnp.float32)
    shapes = jax.tree.leaves(_payload_shapes(first, like))
    return first_delta(n) * min(
      second_delta(x.size) for x in shapes if _is_value(x)
    )

  return delta


def _payload_shapes(compressor: Compressor, like: Like) -> Payload:
  return jax.eval_shape(compressor.encode, jax.random.key(0), like)


def _is_value(x: PyTree) -> bool:
  return jnp.issubdtype(x.dtype, jnp.floating)

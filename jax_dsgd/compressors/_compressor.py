"""The contract of compressors, and how many entries a sparse one sends."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from jax_dsgd._internal import checks

Payload = Any
Like = jax.ShapeDtypeStruct
EncodeWithError = Callable[[jax.Array, jax.Array], tuple[Payload, jax.Array]]


class Compressor(NamedTuple):
  """The wire format of one leaf: pure functions with declared properties.

      C(x) = decode(encode(key, x), like, key)

  A compressor has no state and never communicates. Its payload is exactly the
  arrays that are sent: a pytree of static shapes and compact dtypes, so that
  its bytes follow from its shapes. A leaf has at least one entry, a real float
  dtype, and any shape, also ().

  Attributes:
    name: shown by repr, as 'top_k(fraction=0.01)'.
    encode: `(key, x) -> payload`.
    decode: `(payload, like, key) -> C(x)`, in the shape of `like`, and in
      float32 or its dtype.
    decode_sum: `(payloads, like, key) -> sum of C(x)`, from payloads that are
      stacked along a leading axis; None if decoding them one by one is as fast.
    encode_with_error: from the shape of a leaf to a function `(key, x) ->
      (payload, x - C(x))` for TPU, which reads memory less often than encode,
      decode and a difference; None for leaves without one.
    sum_in_one_pass: from the shape of a leaf to a function `payloads -> sum of
      C(x)` for TPU, which writes memory once; None for leaves without one.
    summable: whether payloads of several workers may be added before they are
      decoded: `decode(sum of payloads) = sum of decoded payloads`.
    shared_key: whether encode and decode need the same key on every worker.
      Otherwise each worker gets a key of its own.
    by_feature: whether the last axis has features that are compressed apart.
      Leaves then keep their axes.
    omega: from the number of entries n to the smallest known w with `E C(x) =
      x` and `E|C(x) - x|^2 <= w |x|^2`; None if C is biased.
    delta: from n to the largest known d in (0, 1] with `E|C(x) - x|^2 <= (1 -
      d) |x|^2`; None if C is not contractive.
    senders: `(payloads, weights, like, key) -> total`, from stacked payloads and
      one weight each to the total weight of those that send an entry, for each
      entry; None if all payloads send the same entries.
  """

  name: str
  encode: Callable[[jax.Array, jax.Array], Payload]
  decode: Callable[[Payload, Like, jax.Array], jax.Array]
  decode_sum: Callable[[Payload, Like, jax.Array], jax.Array] | None = None
  encode_with_error: Callable[[tuple[int, ...]], EncodeWithError | None] = (
    lambda shape: None
  )
  sum_in_one_pass: Callable[
    [tuple[int, ...]], Callable[[Payload], jax.Array] | None
  ] = lambda shape: None
  summable: bool = False
  shared_key: bool = False
  by_feature: bool = False
  omega: Callable[[int], float] | None = None
  delta: Callable[[int], float] | None = None
  senders: Callable[[Payload, jax.Array, Like, jax.Array], jax.Array] | None = (
    None
  )

  def __repr__(self) -> str:
    return self.name


@dataclasses.dataclass(frozen=True)
class Scatter:
  """The `decode` of a payload with 'values' at 'indices'.

  Attributes:
    decode: `(payload, like, key) -> C(x)`.
    add: `(payload, y) -> y + C(x)` for a float32 leaf y, in place.
  """

  decode: Callable[[Payload, Like, jax.Array], jax.Array]
  add: Callable[[Payload, jax.Array], jax.Array]

  def __call__(self, payload: Payload, like: Like, key: jax.Array) -> jax.Array:
    return self.decode(payload, like, key)


@dataclasses.dataclass(frozen=True)
class Share:
  """How many entries of a leaf are sent: a fraction of them, or k."""

  fraction: float | None
  k: int | None

  def count(self, n: int) -> int:
    """Returns how many of n entries are sent: at least 1, at most n."""
    count = self.k if self.fraction is None else round(self.fraction * n)
    return min(max(count or 0, 1), n)

  def __str__(self) -> str:
    return (
      f'k={self.k}' if self.fraction is None else f'fraction={self.fraction:g}'
    )


def check_share(
  function: str, fraction: float | None, k: int | None = None
) -> Share:
  """Returns the share of entries that a fraction or a count describes.

  Raises:
    ValueError: none or both are given, a fraction outside (0, 1], or k < 1.

  >>> check_share('top_k', 100)
  Traceback (most recent call last):
  ValueError: top_k: fraction must be a number in (0, 1], got 100 (1 of 100 entries is 0.01)
  """
  if (fraction is None) == (k is None):
    raise ValueError(
      f'{function}: exactly one of fraction and k must be given, got fraction={fraction!r}, k={k!r}'
    )
  if fraction is None:
    return Share(fraction=None, k=checks.integer(f'{function}: k', k))
  try:
    checked = checks.number(
      f'{function}: fraction', fraction, above=0, at_most=1, static=True
    )
  except ValueError as error:
    # Some libraries take the inverse, a compression ratio.
    if isinstance(fraction, (int, float)) and 1 < fraction < math.inf:
      hint = f'1 of {fraction:g} entries is {1 / fraction:g}'
      raise ValueError(f'{error} ({hint})') from None
    raise
  return Share(fraction=checked, k=None)


def index_dtype(n: int) -> Any:
  """Returns the narrowest dtype for indices of n entries: uint16 or uint32.

  Raises:
    ValueError: 2^31 entries or more, which the 32-bit indices of
      `jax.lax.top_k` do not reach.
  """
  if n > 2**31 - 1:
    raise ValueError(
      f'a leaf must have less than 2^31 entries to be sent with 32-bit indices, got {n} entries: '
      'split it'
    )
  return jnp.uint16 if n <= 2**16 else jnp.uint32

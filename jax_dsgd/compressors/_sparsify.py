"""Compressors that send a fixed number of entries."""

from __future__ import annotations

import functools
import math
from collections.abc import Callable

import jax
import jax.numpy as jnp

from jax_dsgd.compressors._bits import pack
from jax_dsgd.compressors._compressor import (
  Compressor,
  Like,
  Payload,
  Scatter,
  check_share,
  index_dtype,
)
from jax_dsgd.compressors._selection import (
  largest_of_rows,
  random_indices,
  unsharded,
)
from jax_dsgd.compressors._sign import unpack_signs


def top_k(fraction: float | None = None, *, k: int | None = None) -> Compressor:
  """Sends the k entries of largest magnitude, with their indices.

      C(x)_i = x_i if |x_i| is among the k largest, else 0

  The k largest are found exactly, by sorting. On accelerators sorts and gathers
  of single entries are slow: for 67 million entries and k = n / 100, a TPU moves
  about 190 times the memory of the leaf, and the program takes long to compile.
  There use a compressor that sends all entries in few bits, `random_k`, or
  `block_top_k`, whose search still takes several times as long as a copy.

  Args:
    fraction: k / n for each leaf of n entries, rounded; at least one entry is
      sent.
    k: the number of entries per leaf instead; a smaller leaf is sent
      completely.

  Returns:
    A contractive compressor, delta = k / n. Sends `4 k` bytes of values and `2
    k` of indices (`4 k` if n > 65,536); a leaf that is sent completely needs no
    indices.

  Raises:
    ValueError: a fraction outside (0, 1] or k < 1; a leaf of 2^31 entries or
      more, when it is encoded.

  >>> c = top_k(fraction=0.5)
  >>> payload = c.encode(jax.random.key(0), jnp.array([1.0, -3.0, 2.0, 0.5]))
  >>> c.decode(payload, jax.ShapeDtypeStruct((4,), jnp.float32), None).tolist()
  [0.0, -3.0, 2.0, 0.0]

  Reference: Alistarh et al., "The Convergence of Sparsified Gradient Methods",
    arXiv 1809.10505.
  """
  share = check_share('top_k', fraction, k)

  def encode(key, x):
    flat = x.reshape(-1).astype(jnp.float32)
    dtype = index_dtype(flat.size)
    count = share.count(flat.size)
    if count == flat.size:
      return {'values': flat}
    flat = unsharded(flat)
    indices = largest_of_rows(flat[None], count)[0]
    return {'indices': indices.astype(dtype), 'values': flat[indices]}

  return Compressor(
    name=f'top_k({share})',
    encode=encode,
    decode=Scatter(sum_at_indices, add_at_indices),
    decode_sum=sum_at_indices,
    delta=lambda n: share.count(n) / n,
    senders=senders_at(sum_at_indices),
  )


def senders_at(
  decode_sum: Callable[[Payload, Like, jax.Array], jax.Array],
) -> Callable[[Payload, jax.Array, Like, jax.Array], jax.Array]:
  """Returns `Compressor.senders` for payloads with 'indices', all of which are sent."""

  def senders(payloads, weights, like, key):
    if 'indices' not in payloads:
      return jnp.full(like.shape, weights.sum())
    indices = payloads['indices']
    axes = range(1, indices.ndim)
    values = jnp.broadcast_to(jnp.expand_dims(weights, axes), indices.shape)
    return decode_sum({'indices': indices, 'values': values}, like, key)

  return senders


def sum_at_indices(
  payloads: Payload, like: Like, key: jax.Array | None
) -> jax.Array:
  """Decodes 'values' at 'indices', from one payload or summed over several.

  Without indices the values are complete leaves.
  """
  if 'indices' not in payloads:
    return payloads['values'].reshape((-1, *like.shape)).sum(0)
  return _scatter(payloads, like, functools.partial(jnp.zeros, dtype='float32'))


def add_at_indices(payloads: Payload, leaf: jax.Array) -> jax.Array:
  """Returns a float32 leaf plus 'values' at 'indices'."""
  return _scatter(payloads, leaf, leaf.reshape)


def _scatter(
  payloads: Payload,
  like: Like | jax.Array,
  start: Callable[[tuple[int, ...]], jax.Array],
) -> jax.Array:
  """Adds entries to `start(shape)`, which has as many as `like`."""
  indices = payloads['indices'].reshape(-1)
  values = payloads['values'].reshape(-1)
  if len(like.shape) < 2:
    total = start((like.size,)).at[indices].add(values)
  else:
    # By rows and columns: TPU would copy a flat array to reshape it. Indices
    # beyond the end are dropped, as they are there.
    columns = like.shape[-1]
    total = start((like.size // columns, columns))
    total = total.at[indices // columns, indices % columns].add(values)
  return total.reshape(like.shape)


def sign_top_k(fraction: float) -> Compressor:
  """Sends the k entries of largest magnitude as signs, with their indices and one magnitude.

      C(x)_i = m sign(x_i) if |x_i| is among the k largest, else 0

  Here m is the mean of the k largest magnitudes.

  Args:
    fraction: k / n for each leaf of n entries, rounded; at least one entry is
      sent.

  Returns:
    A contractive compressor, delta = 1 / n (k / n if magnitudes are alike).
    With v the k largest entries, the squared error is |x|^2 - |v|_1^2 / k, and
    |v|_1^2 >= |v|_2^2 >= k |x|^2 / n. Sends `2 k` bytes of indices (`4 k` if n
    > 65,536; none if k = n), `ceil(k / 8)` of signs, and 4.

  Raises:
    ValueError: a fraction outside (0, 1]; a leaf of 2^31 entries or more, when
      it is encoded.

  >>> c = sign_top_k(0.5)
  >>> payload = c.encode(jax.random.key(0), jnp.array([1.0, -3.0, 2.0, 0.5]))
  >>> c.decode(payload, jax.ShapeDtypeStruct((4,), jnp.float32), None).tolist()
  [0.0, -2.5, 2.5, 0.0]

  Reference: Singh et al., "SQuARM-SGD: Communication-Efficient Momentum SGD for
    Decentralized Optimization", arXiv 2005.07041.
  """
  share = check_share('sign_top_k', fraction)
  sparse = top_k(fraction)

  def encode(key, x):
    # The payload of top_k, with signs and their mean magnitude in place of the
    # values.
    payload = sparse.encode(key, x)
    values = payload.pop('values')
    magnitude = jnp.mean(jnp.abs(values))
    return {
      **payload,
      'bits': pack(values >= 0, 1),
      'magnitude': magnitude,
    }

  def decode(payload, like, key):
    signs = unpack_signs(payload['bits'], share.count(like.size))
    dense = {'values': payload['magnitude'] * signs}
    if 'indices' in payload:
      dense['indices'] = payload['indices']
    return sum_at_indices(dense, like, key)

  return Compressor(
    name=f'sign_top_k({share})',
    encode=encode,
    decode=decode,
    delta=lambda n: 1.0 / n,
  )


def random_k(
  fraction: float | None = None, *, k: int | None = None, unbiased: bool = False
) -> Compressor:
  """Sends k random entries, the same ones on all workers.

      C(x)_i = s x_i at the k drawn indices, else 0

  All workers draw the same indices from a shared key. So no index is sent, and
  C is linear: the mean of compressed values is the compressed mean.

  Args:
    fraction: k / n for each leaf of n entries, rounded; at least one entry is
      sent.
    k: the number of entries per leaf instead; a smaller leaf is sent
      completely.
    unbiased: whether s = n / k, for use without a residual memory; else s = 1.

  Returns:
    A summable compressor with a shared key; contractive with delta = k / n, or
    unbiased with omega = n / k - 1. Both only need that each index is drawn
    with probability k / n. Here a leaf is cut into k parts, and one index is
    drawn from each. Of a large matrix whole pieces of rows are drawn, of 128
    entries or more, which accelerators read much faster. Sends `4 k` bytes per
    leaf, and at most 1 % more for whole pieces.

  Raises:
    ValueError: a fraction outside (0, 1] or k < 1; a leaf of 2^31 entries or
      more, when it is encoded.

  >>> c = random_k(k=2)
  >>> like = jax.ShapeDtypeStruct((4,), jnp.float32)
  >>> key = jax.random.key(0)
  >>> float(c.decode(c.encode(key, jnp.ones(4)), like, key).sum())
  2.0

  Reference: Stich, "On Communication Compression for Distributed Optimization
    on Heterogeneous Data", arXiv 2009.02388.
  """
  share = check_share('random_k', fraction, k)

  def encode(key, x):
    index_dtype(x.size)  # refuses leaves that are too large
    count = share.count(x.size)
    if count == x.size:
      return x.reshape(-1).astype(jnp.float32)
    length = _drawn_length(x.shape, count)
    pieces = random_indices(key, x.size // length, -(-count // length))
    values = _pieces_at(x, pieces, length).astype(jnp.float32)
    return (x.size / values.size if unbiased else 1.0) * values

  def decode(payload, like, key):
    count = share.count(like.size)
    if count == like.size:
      return payload.reshape(like.shape)
    length = _drawn_length(like.shape, count)
    pieces = random_indices(key, like.size // length, -(-count // length))
    return _place_pieces(payload, pieces, like.shape)

  def encode_with_error(shape):
    count = share.count(math.prod(shape))
    length = _drawn_length(shape, count)
    if length == 1 or count == math.prod(shape):
      return None

    def encode_large(key, x):
      # Only the rows with drawn pieces change.
      pieces = random_indices(key, x.size // length, -(-count // length))
      payload = encode(key, x)
      return payload, _add_pieces(x, -payload, pieces)

    return encode_large

  return Compressor(
    name=f'random_k({share}{", unbiased=True" if unbiased else ""})',
    encode=encode,
    decode=decode,
    encode_with_error=encode_with_error,
    summable=True,
    shared_key=True,
    omega=(lambda n: n / share.count(n) - 1) if unbiased else None,
    delta=None if unbiased else lambda n: share.count(n) / n,
  )


def _drawn_length(shape: tuple[int, ...], count: int) -> int:
  """Returns how many adjacent entries of a row are drawn together.

  Accelerators read a row as fast as an entry. A piece has a multiple of 128
  entries, if that sends at most 1 % more than `count` entries; else it is one
  entry.
  """
  length = shape[-1] if len(shape) > 1 else 0
  while length and length % 128 == 0:
    if -(-count // length) * length <= 1.01 * count:
      return length
    length = length // 2
  return 1


def _pieces_at(x: jax.Array, pieces: jax.Array, length: int) -> jax.Array:
  """Returns pieces of rows, [pieces, length]; single entries as [pieces]."""
  if length == 1:
    return unsharded(x.reshape(-1))[pieces]
  rows = x.reshape(-1, x.shape[-1])
  numbers = jax.lax.GatherDimensionNumbers(
    offset_dims=(1,), collapsed_slice_dims=(0,), start_index_map=(0, 1)
  )
  starts = _starts(pieces, length, x.shape[-1])
  return jax.lax.gather(
    rows, starts, numbers, (1, length), mode='promise_in_bounds'
  )


def _place_pieces(
  values: jax.Array, pieces: jax.Array, shape: tuple[int, ...]
) -> jax.Array:
  """Returns zeros with the values of `_pieces_at` in their places."""
  if values.ndim == 1:
    zeros = jnp.zeros(math.prod(shape), jnp.float32)
    return zeros.at[pieces].set(values, unique_indices=True).reshape(shape)
  return _add_pieces(jnp.zeros(shape, jnp.float32), values, pieces)


def _add_pieces(
  x: jax.Array, values: jax.Array, pieces: jax.Array
) -> jax.Array:
  """Adds values [pieces, length] to x in their places."""
  # Add whole rows with zeros around the pieces: TPU writes those at once.
  length = values.shape[1]
  columns = x.shape[-1]
  per_row = columns // length
  part = jnp.arange(columns)[None] // length
  rows = jnp.where(
    part == (pieces % per_row)[:, None], jnp.tile(values, (1, per_row)), 0
  )
  matrix = x.reshape(-1, columns)
  return matrix.at[pieces // per_row].add(rows).reshape(x.shape)


def _starts(pieces: jax.Array, length: int, columns: int) -> jax.Array:
  """Returns the row and the first column of pieces, [pieces, 2]."""
  per_row = columns // length
  return jnp.stack([pieces // per_row, pieces % per_row * length], axis=1)

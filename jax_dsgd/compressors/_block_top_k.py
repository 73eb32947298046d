"""The largest entries of each block."""

from __future__ import annotations

import functools
import math

import jax
import jax.numpy as jnp

from jax_dsgd._internal import checks
from jax_dsgd.compressors import _one_pass, _sparse_kernels, _tiles
from jax_dsgd.compressors._compressor import (
  Compressor,
  Scatter,
  check_share,
)
from jax_dsgd.compressors._selection import largest_of_rows, unsharded
from jax_dsgd.compressors._sparsify import (
  add_at_indices,
  senders_at,
  sum_at_indices,
)

# Up to so many entries per block are searched one by one on TPU.
_FEW = 128
_STRIP = 16  # float32 entries of a cache line


def block_top_k(fraction: float, *, block: int = 1024) -> Compressor:
  """Sends the k entries of largest magnitude of each block, with their indices in the block.

      C(x)_i = x_i if |x_i| is among the k largest of its block, else 0

  Blocks are independent. So no sort is longer than a block, and an index takes
  two bytes in a leaf of any size. With k = 1 there is no sort at all, which is
  three times as fast on CPU.

  The entries of a block are adjacent in the flat leaf. In a leaf [..., rows,
  columns] whose rows are a multiple of `block` they are adjacent in one column,
  if `block` is a multiple of 32. A TPU kernel finds up to 128 entries in blocks of
  up to 4,096, in a time that grows with k; other leaves are transposed for it.

  Args:
    fraction: k / block, rounded; at least one entry per block is sent.
    block: entries per block, at most 65,536. The last block of a leaf may be
      shorter; slots that it cannot fill hold zeros.

  Returns:
    A contractive compressor, delta = k / min(block, n). Sends `6 k` bytes per
    block, or `4 n` bytes if fraction = 1.

  Raises:
    ValueError: a fraction outside (0, 1], or a block outside 1..65536.

  >>> c = block_top_k(0.5, block=2)
  >>> payload = c.encode(jax.random.key(0), jnp.array([1.0, -3.0, 0.2, 0.5, 4.0]))
  >>> c.decode(payload, jax.ShapeDtypeStruct((5,), jnp.float32), None).tolist()
  [0.0, -3.0, 0.0, 0.5, 4.0]

  Reference: Dutta et al., "On the Discrepancy between the Theoretical Analysis
    and Practical Implementations of Compressed Communication for Distributed
    Deep Learning", arXiv 1911.08250.
  """
  share = check_share('block_top_k', fraction)
  block = checks.integer('block_top_k: block', block, at_most=65536)
  count = share.count(block)

  def has_columns(shape):
    """Whether the blocks of a leaf are parts of its columns."""
    rows = math.prod(shape[:-1])
    return (
      count < block
      and block % _tiles.ROWS == 0
      and _tiles.are_tiled(shape)
      and rows % block == 0
    )

  def encode(key, x):
    if has_columns(x.shape):
      return encode_columns(x)
    flat = x.reshape(-1).astype(jnp.float32)
    length = min(block, flat.size)
    k = share.count(length)
    if k == length:
      return {'values': flat}

    # Full blocks, and apart from them the last one: so only that is copied to
    # be padded.
    full = flat.size - flat.size % length
    parts = [flat[:full].reshape(-1, length)]
    if full < flat.size:
      parts.append(jnp.pad(flat[full:], (0, length - flat.size % length))[None])

    payloads = [encode_rows(rows, k) for rows in parts]
    return jax.tree.map(lambda *x: jnp.concatenate(x), *payloads)

  def encode_rows(rows, k):
    """Encodes each row as one block."""
    missing = -len(rows) % 128  # until TPU's tiles are full

    def in_columns(rows):
      columns = jnp.pad(rows, ((0, missing), (0, 0))).T
      payload = find_in_one_pass(columns, with_error=False)[0]
      return jax.tree.map(lambda x: x[0].T[: len(rows)], payload)

    by_sorting = functools.partial(_sort_rows, k=k)
    if not can_search((rows.shape[1], len(rows) + missing)):
      return by_sorting(rows)
    return jax.lax.platform_dependent(rows, tpu=in_columns, default=by_sorting)

  def encode_columns(x):
    columns = x.shape[-1]

    def by_column(part):
      return part.reshape(-1, columns, count).swapaxes(1, 2)

    def as_rows(x):
      rows = x.reshape(-1, block, columns).swapaxes(1, 2).reshape(-1, block)
      return jax.tree.map(by_column, encode_rows(rows, count))

    def sort_strip(strip):
      return _sort_rows(_tiles.store_on_cpu(strip.T), count)

    def in_strips(x):
      # A CPU transposes a strip within its cache.
      strips = x.reshape(-1, block, columns // _STRIP, _STRIP).swapaxes(1, 2)
      payloads = jax.lax.map(sort_strip, strips.reshape(-1, block, _STRIP))
      return jax.tree.map(by_column, payloads)

    faster = {}
    if columns % _STRIP == 0 and block * columns >= _tiles.CACHED:
      faster['cpu'] = in_strips
    if can_search(x.shape):
      faster['tpu'] = lambda x: find_in_one_pass(x, with_error=False)[0]
    x = x.astype(jnp.float32)
    if not faster:
      return as_rows(x)
    return jax.lax.platform_dependent(x, default=as_rows, **faster)

  def can_search(shape):
    return (
      count <= _FEW
      and has_columns(shape)
      and _one_pass.can_run(shape, block // _tiles.ROWS)
    )

  def find_in_one_pass(x, with_error):
    indices, values, *error = _sparse_kernels.take_largest(
      x, block, count, with_error=with_error
    )
    return {'indices': indices.astype(jnp.uint16), 'values': values}, *error

  def encode_with_error(shape):
    if not can_search(shape):
      return None

    def encode(key, x):
      payload, error = find_in_one_pass(x, with_error=True)
      return payload, error.reshape(shape)

    return encode

  def decode_sum(payloads, like, key):
    if 'indices' not in payloads:
      return sum_at_indices(payloads, like, key)
    place = place_in_columns if has_columns(like.shape) else place_in_rows
    # Comparisons take longer than a scatter if blocks are long and k is large.
    if (
      count > (_FEW if block <= _one_pass.TALLEST else 32) or like.size < block
    ):
      return add(payloads, like)
    return jax.lax.platform_dependent(
      payloads,
      tpu=functools.partial(place, like=like),
      default=functools.partial(add, like=like),
    )

  def add(payloads, like):
    return add_to(payloads, jnp.zeros(like.shape, jnp.float32))

  def add_to(payloads, leaf):
    """Scatters by rows and columns, since a flat index may exceed 32 bits."""
    within = payloads['indices'].astype(jnp.int32)

    def along(axis):
      return jax.lax.broadcasted_iota(
        jnp.int32, within.shape, within.ndim + axis
      )

    if has_columns(leaf.shape):
      matrix = leaf.reshape(-1, leaf.shape[-1])
      rows, columns = along(-3) * block + within, along(-1)
    elif leaf.size < 2**31 - block:
      # Indices beyond the end belong to the padding. The scatter drops them.
      indices = along(-2) * min(block, leaf.size) + within
      return add_at_indices(payloads | {'indices': indices}, leaf)
    else:
      matrix = jnp.pad(leaf.ravel(), (0, -leaf.size % block)).reshape(-1, block)
      rows, columns = along(-2), within
    total = matrix.at[rows.ravel(), columns.ravel()].add(
      payloads['values'].ravel()
    )
    if total.size > leaf.size:
      total = total.ravel()[: leaf.size]
    return total.reshape(leaf.shape)

  def place_in_columns(payloads, like):
    """Compares each row with the indices, because TPU scatters entries one by one."""
    columns = like.shape[-1]
    shape = (-1, like.size // columns // block, count, columns)
    indices = payloads['indices'].astype(jnp.int32).reshape(shape)
    values = payloads['values'].astype(jnp.float32).reshape(shape)
    has_kernel = can_search(like.shape)
    place = _sparse_kernels.place_entries if has_kernel else _place_in_turn
    return _tiles.unsplit(place(indices, values, block), like.shape)

  def place_in_rows(payloads, like):
    """Does the same for blocks of the flat leaf, each as a column."""
    columns = jax.tree.map(lambda x: jnp.swapaxes(x, -1, -2), payloads)
    shape = (block, payloads['indices'].shape[-2])
    total = place_in_columns(columns, jax.ShapeDtypeStruct(shape, jnp.float32))
    return total.T.reshape(-1)[: like.size].reshape(like.shape)

  def delta(n):
    length = min(block, n)
    return share.count(length) / length

  return Compressor(
    name=f'block_top_k({share}, block={block})',
    encode=encode,
    decode=Scatter(decode_sum, add_to),
    decode_sum=decode_sum,
    encode_with_error=encode_with_error,
    delta=delta,
    senders=senders_at(decode_sum),
  )


def _sort_rows(rows: jax.Array, k: int) -> dict[str, jax.Array]:
  """Returns the payload of float32 rows, each of which is a block."""
  rows = unsharded(rows, by_rows=True)
  indices = largest_of_rows(rows, k)
  values = jnp.take_along_axis(rows, indices, axis=1, mode='promise_in_bounds')
  return {'indices': indices.astype(jnp.uint16), 'values': values}


def _place_in_turn(
  indices: jax.Array, values: jax.Array, block: int
) -> jax.Array:
  """Returns the sum of `place_entries` without a kernel, [blocks, block, columns]."""
  _, blocks, k, columns = indices.shape

  def add(total, entry):
    at, value = entry
    row = jax.lax.broadcasted_iota(jnp.int32, total.shape, 1)
    return jnp.where(row == at, total + value, total), None

  entries = [
    x.swapaxes(1, 2).reshape(-1, blocks, 1, columns) for x in (indices, values)
  ]
  # The zeros vary over workers if either array does.
  zeros = jnp.zeros_like(indices + values, shape=(blocks, block, columns))
  return jax.lax.scan(add, zeros, entries, unroll=min(k, 16))[0]

"""Indices of the entries that sparse compressors send: the largest, random ones, or marked ones."""

from __future__ import annotations

import functools

import jax
import jax.numpy as jnp

from jax_dsgd.compressors import _tiles
from jax_dsgd.compressors._bits import (
  magnitude_bits,
  pack,
  random_words,
  reduce_blocks,
)
from jax_dsgd.compressors._compressor import index_dtype

GROUP = 16
_LANES = 128  # numbers in a row of TPU's fast memory
_RANKS = 2**14  # that `place_in_tree` searches together


def searches_groups(n: int, k: int) -> bool:
  """Whether the k largest of n entries are searched only in the k best groups."""
  return 2 * GROUP * k <= n


def _is_partitioned() -> bool:
  """Whether this is inside a `shard_map` that leaves some axes to XLA."""
  mesh = jax.sharding.get_abstract_mesh()
  return bool(mesh.manual_axes and mesh.auto_axes)


def unsharded(x: jax.Array, *, by_rows: bool = False) -> jax.Array:
  """Keeps an array, or each of its rows, on one device where XLA partitions a worker.

  Inside `shard_map`, its partitioner aborts on a gather from an array that is sharded
  along both a gathered axis and a batch axis, such as that of `vmap`.
  """
  if not _is_partitioned():
    return x
  axes = jax.sharding.get_abstract_mesh().auto_axes
  return jax.lax.with_sharding_constraint(x, jax.P(axes if by_rows else None))


def largest_of_rows(rows: jax.Array, k: int) -> jax.Array:
  """Returns the indices [R, k] of the k largest magnitudes of each row of float32 [R, n].

  A NaN is the largest. Each row is cut into groups of 16 entries. The k largest
  entries are in the k groups with the largest maxima, so only the maxima and
  the entries of those groups are sorted.

  >>> largest_of_rows(jnp.array([[1.0, -3.0, 2.0]]), 2).tolist()
  [[1, 2]]
  """
  n = rows.shape[1]
  if not searches_groups(n, k):
    return jax.lax.top_k(jnp.abs(rows), k)[1]

  # Maxima of groups. A group is a column of 16 strips, because joining strips
  # is fast. Padding is below every magnitude, and so never among the largest.
  bits = jnp.pad(
    magnitude_bits(rows), ((0, 0), (0, -n % GROUP)), constant_values=-1
  )
  stride = bits.shape[1] // GROUP
  strips = [bits[:, i * stride : (i + 1) * stride] for i in range(GROUP)]
  groups = jax.lax.top_k(_as_float(functools.reduce(jnp.maximum, strips)), k)[1]

  # The k largest of the entries of the k best groups.
  members = (
    jnp.arange(GROUP, dtype=jnp.int32)[None, :, None] * stride
    + groups[:, None, :]
  )
  members = members.reshape(-1, GROUP * k)
  found = jnp.take_along_axis(
    rows, jnp.minimum(members, n - 1), axis=1, mode='promise_in_bounds'
  )
  candidates = jnp.where(members < n, magnitude_bits(found), -1)
  within = jax.lax.top_k(_as_float(candidates), k)[1]
  return jnp.take_along_axis(members, within, axis=1, mode='promise_in_bounds')


def kth_largest(bits: jax.Array, k: int) -> jax.Array:
  """Returns the k-th largest of numbers >= 0, int32, without sorting them.

  >>> int(kth_largest(jnp.array([5, 0, 7, 5]), 3))
  5
  """

  def decide_bit(i, least):
    # The bit is set if k numbers are at least so large.
    higher = least | jnp.left_shift(jnp.int32(1), 30 - i)
    count = jnp.sum(bits >= higher, dtype=jnp.int32)
    return jnp.where(count >= k, higher, least)

  # Zeros like the numbers, which may vary over workers inside `shard_map`
  return jax.lax.fori_loop(0, 31, decide_bit, jnp.zeros_like(bits, shape=()))


def largest_of_all(x: jax.Array) -> jax.Array:
  """Returns the flat index of the largest magnitude of a float32 leaf, or of a NaN; int32."""
  index_dtype(x.size)  # refuses leaves that are too large
  if _tiles.are_tiled(x.shape):
    # The largest of each column of a group first, then of all, then its row.
    tiles = magnitude_bits(_tiles.split(x))
    (columns,) = _tiles.reduce_rows(tiles, join=jnp.maximum)
    word = jnp.argmax(columns).astype(jnp.int32)
    rows = word // x.shape[-1] * _tiles.ROWS + jnp.arange(_tiles.ROWS)
    indices = rows * x.shape[-1] + word % x.shape[-1]
    return indices[jnp.argmax(magnitude_bits(entries_at(x, indices)))]

  flat = unsharded(x.reshape(-1))
  bits = magnitude_bits(flat)
  block = min(256, flat.size)
  start = (
    jnp.argmax(reduce_blocks(bits, block, jnp.maximum)).astype(jnp.int32)
    * block
  )
  # The last block may be shorter: then the slice starts before it.
  start = jnp.minimum(start, flat.size - block)
  within = jnp.argmax(
    magnitude_bits(jax.lax.dynamic_slice(flat, (start,), (block,)))
  )
  return start + within.astype(jnp.int32)


def entries_at(x: jax.Array, indices: jax.Array) -> jax.Array:
  """Returns the entries at flat indices, which must be valid.

  It does not flatten the leaf, which would copy a matrix on TPU.
  """
  if x.ndim < 2:
    return unsharded(x.reshape(-1))[indices]
  rows = x.reshape(-1, x.shape[-1])
  return rows.at[indices // x.shape[-1], indices % x.shape[-1]].get(
    mode='promise_in_bounds'
  )


def random_indices(key: jax.Array, n: int, k: int) -> jax.Array:
  """Draws k different indices below n, int32, each with probability k / n.

  The n entries are rotated by a random offset and cut into k parts, whose
  lengths differ by at most one. One index is drawn from each part. The time
  grows with k, not with n. Remainders of 32-bit words make some indices more
  probable than others, by less than n / 2^32.

  >>> sorted(random_indices(jax.random.key(0), 4, 4).tolist())
  [0, 1, 2, 3]
  """
  index_dtype(n)  # refuses leaves that are too large
  words = random_words(key, (k + 1,))

  # The first `longer` parts have one entry more.
  length = n // k
  longer = n % k
  part = jax.lax.iota(jnp.uint32, k)
  start = part * jnp.uint32(length) + jnp.minimum(part, jnp.uint32(longer))
  lengths = jnp.uint32(length) + (part < longer).astype(jnp.uint32)
  offset = words[k] % jnp.uint32(n)
  indices = start + words[:k] % lengths + offset
  return jnp.where(indices >= n, indices - jnp.uint32(n), indices).astype(
    jnp.int32
  )


def marked_indices(
  marks: jax.Array, slots: int, key: jax.Array
) -> tuple[jax.Array, jax.Array]:
  """Returns the flat indices of the true entries of a leaf, in `slots` slots.

  If more entries are marked than there are slots, the first ones after a random
  start are taken, wrapping around the end. So no part of a leaf is always left
  out.

  Args:
    marks: bool, in the shape of the leaf.
    slots: the number of indices.
    key: of the random start.

  Returns:
    The indices [slots], and which slots are filled, bool [slots]. An empty slot
    holds a valid index.

  >>> marks = jnp.array([False, True, False, True])
  >>> indices, filled = marked_indices(marks, 3, jax.random.key(0))
  >>> indices[:2].tolist(), filled.tolist()
  ([1, 3], [True, True, False])
  """
  # Pack the marks into words of 32 bits, and rotate these.
  n = marks.size
  is_tiled = _tiles.are_tiled(marks.shape)
  if is_tiled:
    words = _tiles.pack(_tiles.split(marks, jnp.uint32), 1).reshape(-1)
  else:
    padded = jnp.pad(marks.reshape(-1), (0, -n % 32))
    packed = pack(padded, 1)
    words = jax.lax.bitcast_convert_type(packed.reshape(-1, 4), jnp.uint32)
  start = jax.random.randint(key, (), 0, words.size)
  words = jnp.roll(words, -start)

  counts = jax.lax.population_count(words).astype(jnp.int32)
  word, rank = place_of_ranks(counts, slots)
  bit = _index_of_bit(unsharded(words)[word], rank)

  # Undo the rotation.
  word = word + start
  word = jnp.where(word >= words.size, word - words.size, word)
  if is_tiled:
    # A word has the 32 rows of one column.
    columns = marks.shape[-1]
    indices = (word // columns * 32 + bit) * columns + word % columns
  else:
    indices = jnp.minimum(word * 32 + bit, n - 1)
  return indices, jax.lax.iota(jnp.int32, slots) < jnp.sum(counts)


def place_of_ranks(
  counts: jax.Array, ranks: int
) -> tuple[jax.Array, jax.Array]:
  """Returns which count each of the ranks 0, 1, 2, ... falls into, and its rank there.

  Ranks beyond the sum of the counts get the place of the last one.

  >>> places, within = place_of_ranks(jnp.array([2, 0, 1]), 3)
  >>> places.tolist(), within.tolist()
  ([0, 0, 2], [0, 1, 0])
  """

  def by_bisection(counts):
    ends = jnp.cumsum(counts)
    rank = jnp.minimum(jax.lax.iota(jnp.int32, ranks), ends[-1] - 1)
    place = jnp.searchsorted(ends, rank, side='right').astype(jnp.int32)
    place = jnp.minimum(place, counts.size - 1)
    return place, rank - (ends - counts)[place]

  in_tree = functools.partial(place_in_tree, ranks=ranks)
  if _is_partitioned():  # There `searchsorted` fails to trace in JAX 0.10.
    return in_tree(counts)
  return jax.lax.platform_dependent(counts, tpu=in_tree, default=by_bisection)


def place_in_tree(counts: jax.Array, ranks: int) -> tuple[jax.Array, jax.Array]:
  """Returns the same as `place_of_ranks`, from sums of 128 counts, of 128 such sums, and so on.

  TPU reads a row of 128 numbers as fast as one number. So each step down this
  tree replaces seven steps of a bisection.
  """
  levels = []
  sums = counts
  while not levels or levels[-1].shape[0] > 1:
    rows = jnp.pad(sums, (0, -sums.size % _LANES)).reshape(-1, _LANES)
    levels.append(_running_sums(rows))
    sums = levels[-1][:, -1]

  part = min(_RANKS, ranks)

  def descend(first):
    rank = first + jax.lax.iota(jnp.int32, part)
    rank = jnp.minimum(rank, sums[0] - 1)
    place = jnp.zeros_like(rank)
    for ends in reversed(levels):
      # Padding is behind the last place, where only ranks beyond the sum end.
      row = unsharded(ends)[jnp.minimum(place, ends.shape[0] - 1)]
      is_before = row <= rank[:, None]
      place = place * _LANES + jnp.sum(is_before, axis=1, dtype=jnp.int32)
      rank -= jnp.max(jnp.where(is_before, row, 0), axis=1)
    return jnp.minimum(place, counts.size - 1), rank

  # In parts, whose rows fit into the fast memory.
  place, rank = jax.lax.map(descend, jnp.arange(0, ranks, part))
  return place.reshape(-1)[:ranks], rank.reshape(-1)[:ranks]


def _running_sums(rows: jax.Array) -> jax.Array:
  """Returns the running sums along rows of 128 numbers; `jnp.cumsum` compiles for long on TPU."""
  column = jax.lax.broadcasted_iota(jnp.int32, rows.shape, 1)
  for width in (1, 2, 4, 8, 16, 32, 64):
    rows += jnp.where(column >= width, jnp.roll(rows, width, axis=1), 0)
  return rows


def _index_of_bit(words: jax.Array, rank: jax.Array) -> jax.Array:
  """Returns the position of the rank-th set bit, counted from 0, of uint32 words."""
  position = jnp.zeros_like(rank)
  # Bisect: is the bit in the lower or the upper half?
  for width in (16, 8, 4, 2, 1):
    in_lower = jax.lax.population_count(
      words & jnp.uint32(2**width - 1)
    ).astype(jnp.int32)
    is_upper = rank >= in_lower
    rank = jnp.where(is_upper, rank - in_lower, rank)
    words = jnp.where(is_upper, words >> width, words)
    position = position + width * is_upper.astype(jnp.int32)
  return position


def _as_float(bits: jax.Array) -> jax.Array:
  return jax.lax.bitcast_convert_type(bits, jnp.float32)

"""Matrices in groups of 32 rows, which accelerators pack and scale without a copy.

TPU keeps a matrix in tiles of 8 rows and 128 columns. An array with a short
last axis fills up to 1/128 of its tiles, and a flattened matrix is a copy. So a
leaf [..., rows, columns] whose rows are a multiple of 32 is viewed as tiles
[groups, 4, 8, columns], which copies nothing. (`LeafCoder` makes such matrices of
other leaves, see `as_matrix`.) What joins entries, a packed word or a scale, joins
entries of one column, and has the columns as its last axis.
"""

from __future__ import annotations

import math
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.compressors._bits import Join

ROWS = 32  # of a group
CACHED = 2**18  # entries that fit into a CPU's cache


def are_tiled(shape: tuple[int, ...]) -> bool:
  """Whether a leaf of this shape is viewed as tiles."""
  return len(shape) > 1 and math.prod(shape[:-1]) % ROWS == 0


def as_matrix(shape: tuple[int, ...]) -> tuple[int, ...]:
  """Returns the shape in which a leaf is compressed, which has tiles if that costs little.

  Short rows are joined, such as those of attention heads, because TPU fills them
  up to 128 entries. And a matrix gets up to 1 % more rows.

  >>> as_matrix((768, 12, 64)), as_matrix((50257, 768)), as_matrix((33, 768))
  ((768, 768), (50272, 768), (33, 768))
  """
  if len(shape) > 2 and shape[-1] < 128 and math.prod(shape[:-2]) % ROWS == 0:
    return (math.prod(shape[:-2]), shape[-2] * shape[-1])
  rows = math.prod(shape[:-1])
  missing = -rows % ROWS
  if len(shape) < 2 or not 0 < missing <= 0.01 * rows:
    return shape
  return (rows + missing, shape[-1])


def tiles_of(shape: tuple[int, ...]) -> tuple[int, ...]:
  """Returns the shape of a leaf's tiles."""
  return (math.prod(shape[:-1]) // ROWS, 4, 8, shape[-1])


def split(x: jax.Array, dtype: Any = jnp.float32) -> jax.Array:
  """Returns a leaf as tiles [groups, 4, 8, columns].

  The barrier keeps XLA from moving the reshape behind the operations that
  follow, where it would separate them into several passes over memory.
  """
  tiles = tiles_of(x.shape)
  if x.shape != tiles:
    x = keep_apart_on_tpu(x.reshape(tiles))
  return x.astype(dtype)


def unsplit(tiles: jax.Array, shape: tuple[int, ...]) -> jax.Array:
  """Returns the leaf of tiles; `shape` may be that of the tiles themselves."""
  if tiles.shape == shape:
    return tiles
  # What comes before has the shape of tiles, what follows that of the leaf.
  return keep_apart_on_tpu(keep_apart_on_tpu(tiles).reshape(shape))


def keep_apart_on_tpu(x: jax.Array) -> jax.Array:
  """Returns x, which XLA for TPU then computes apart from what follows."""
  return jax.lax.platform_dependent(
    x, tpu=jax.lax.optimization_barrier, default=lambda x: x
  )


def shifts(bits: int, tiles: tuple[int, ...]) -> jax.Array:
  """Returns where each entry of tiles starts in its word, uint32."""
  row_of_four = jax.lax.broadcasted_iota(jnp.uint32, tiles, 1)
  row_of_eight = jax.lax.broadcasted_iota(jnp.uint32, tiles, 2)
  return bits * row_of_eight + 8 * bits * (row_of_four // bits)


def pack(entries: jax.Array, bits: int) -> jax.Array:
  """Packs uint32 tiles of entries below 2^bits along the rows.

  Returns:
    uint8 tiles for 8 bits, else uint32 [groups, bits, columns]: the 32 entries
    of a column fill `bits` words.
  """
  if bits == 8:
    return entries.astype(jnp.int32).astype(jnp.uint8)
  shifted = entries << shifts(bits, entries.shape)
  if bits == 1:
    return reduce_rows(shifted, join=jnp.add)[0][:, None]
  (words,) = reduce_rows(shifted, join=jnp.add, axes=(2,))
  return words if bits == 4 else words[:, :2] + words[:, 2:]


def unpack(packed: jax.Array, bits: int) -> jax.Array:
  """Returns the uint32 tiles that `pack` packed."""
  if bits == 8:
    return packed.astype(jnp.uint32)
  words = (
    jnp.concatenate([packed] * (4 // bits), axis=1) if bits == 2 else packed
  )
  tiles = (packed.shape[0], 4, 8, packed.shape[-1])
  return (words[:, :, None] >> shifts(bits, tiles)) & jnp.uint32(2**bits - 1)


class Blocks(NamedTuple):
  """Entries of tiles that share a scale: of adjacent groups, and of adjacent columns."""

  groups: int
  columns: int


def blocks_of(shape: tuple[int, ...], block: int, bits: int) -> Blocks | None:
  """Returns blocks of at most `block` entries, or None to cut the flat leaf instead.

  A leaf is cut flat if it has no tiles, or if blocks of tiles would send more
  than 1 % more bytes.
  """
  if not are_tiled(shape) or block < ROWS:
    return None
  n = math.prod(shape)
  columns = shape[-1]
  groups = n // columns // ROWS
  if block >= n:
    return Blocks(groups, columns)

  # Blocks of the same height, and wider ones if the leaf is low.
  count = -(-groups // min(groups, block // ROWS))
  height = -(-groups // count)
  width = 1
  while columns % (2 * width) == 0 and 2 * width * height * ROWS <= block:
    width *= 2
  more = 4 * (count * (columns // width) - -(-n // block))
  return Blocks(height, width) if more <= 0.01 * bits * n / 8 else None


def reduce(
  *tiles: jax.Array, blocks: Blocks, join: Join
) -> tuple[jax.Array, ...]:
  """Reduces each block of tiles without negative entries, with `jnp.maximum` or `jnp.add`."""
  reducer = jnp.max if join is jnp.maximum else jnp.sum

  def reduce_groups(rows):
    rows = jnp.pad(rows, ((0, -rows.shape[0] % blocks.groups), (0, 0)))
    rows = reducer(rows.reshape(-1, blocks.groups, rows.shape[1]), axis=1)
    if blocks.columns == 1:
      return rows
    return reducer(rows.reshape(rows.shape[0], -1, blocks.columns), axis=2)

  return tuple(map(reduce_groups, reduce_rows(*tiles, join=join)))


def reduce_rows(
  *tiles: jax.Array, join: Join, axes: tuple[int, ...] = (1, 2)
) -> tuple[jax.Array, ...]:
  """Reduces the rows of each group, of several tiles in one pass.

  Args:
    *tiles: without negative entries.
    join: `jnp.maximum` or `jnp.add`.
    axes: both axes of rows, or (2,) for the eight rows of a tile.
  """

  def in_one_pass(*tiles):
    zeros = tuple(jnp.zeros((), x.dtype) for x in tiles)

    def join_all(left, right):
      return tuple(map(join, left, right))

    return tuple(jax.lax.reduce(tiles, zeros, join_all, axes))

  def by_halves(*tiles):
    halve = _halve if tiles[0].size < CACHED else _halve_large
    return tuple(halve(x, join, axes) for x in tiles)

  def in_kernel(*tiles):
    return tuple(_reduce_in_kernel(x, join, axes) for x in tiles)

  # XLA on CPU reduces entry by entry, but adds halves in vectors.
  return jax.lax.platform_dependent(
    *tiles, cpu=by_halves, mosaic=in_kernel, default=in_one_pass
  )


def _reduce_in_kernel(
  x: jax.Array, join: Join, axes: tuple[int, ...]
) -> jax.Array:
  """Reduces in a kernel for TPU, which knows no sums of unsigned integers."""
  if join is jnp.maximum:
    return jnp.max(x, axes)
  # Under `jax_enable_x64`, a sum of integers would have 64 bits.
  if x.dtype != jnp.uint32:
    return jnp.sum(x, axes, x.dtype)
  signed = jnp.sum(jax.lax.bitcast_convert_type(x, jnp.int32), axes, jnp.int32)
  return jax.lax.bitcast_convert_type(signed, jnp.uint32)


def _halve(x: jax.Array, join: Join, axes: tuple[int, ...]) -> jax.Array:
  for axis in sorted(axes, reverse=True):
    while x.shape[axis] > 1:
      x = join(*jnp.split(x, 2, axis))
    x = jnp.squeeze(x, axis)
  return x


def _halve_large(x: jax.Array, join: Join, axes: tuple[int, ...]) -> jax.Array:
  """Returns the same as `_halve`, but stores an eighth of x instead of half or all."""
  if x.dtype == jnp.float32:
    # Keeps a product out of a fused multiply-add, which would round differently.
    x = jnp.maximum(x, 0)
  for axis in sorted(axes, reverse=True):
    rows = jax.lax.split(x, [1] * x.shape[axis], axis)
    while (half := len(rows) // 2) > 0:
      rows = list(map(join, rows[:half], rows[half:]))
    x = store_on_cpu(jnp.squeeze(rows[0], axis))
  return x


def store_on_cpu(tree: PyTree) -> PyTree:
  """Returns a tree from a condition, which XLA does not compute twice.

  XLA for CPU drops optimization barriers before it fuses. It then rounds the
  numbers before a quantizer differently for each use of the payload, so that in
  one of some 500,000 entries the sender remembers another level than it sent.
  """
  is_true = jax.lax.optimization_barrier(jnp.array(True))
  return jax.lax.cond(is_true, lambda x: x, optax.tree.zeros_like, tree)


def expand(scales: jax.Array, blocks: Blocks, groups: int) -> jax.Array:
  """Returns the scale of every group and column, [groups, 1, 1, columns].

  A scale of the whole leaf stays one entry, [1, 1, 1, 1].
  """
  if scales.size == 1:
    return scales.reshape(1, 1, 1, 1)
  rows = jnp.repeat(scales, blocks.columns, axis=1)
  return jnp.repeat(rows, blocks.groups, axis=0)[:groups, None, None]

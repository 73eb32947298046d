"""TPU kernels of `block_top_k`: a TPU sorts, gathers and scatters single entries slowly.

A block is a part of a column, so one instruction works on 128 blocks. Loops over
strips of rows keep the code, and the time to compile it, independent of k.
"""

from __future__ import annotations

import functools
from typing import Any

import jax
import jax.numpy as jnp

from jax_dsgd.compressors._bits import magnitude_bits
from jax_dsgd.compressors._one_pass import LANES, blocks_of_leaf, width_of
from jax_dsgd.compressors._selection import GROUP, searches_groups

_LAST = 2**31 - 1  # a label after all others
_TAKEN = -1  # below the bits of every magnitude
_SHORT = 512  # Blocks of up to so many rows get wider slabs.


def take_largest(
  x: jax.Array, block: int, k: int, *, with_error: bool, interpret: bool = False
) -> list[jax.Array]:
  """Finds the k largest magnitudes of each block, as `largest_of_rows` does, ties too.

  Args:
    x: [..., rows, columns]; all rows together are a multiple of `block`.
    block: the rows of a block, a multiple of 32.
    k: the number of entries.
    with_error: whether to return x with zeros in their places too.
    interpret: whether to run on CPU, for tests.

  Returns:
    Their rows in the block, int32, and their values, both [blocks, k, columns].
  """
  from jax.experimental import pallas as pl
  from jax.experimental.pallas import tpu as pltpu

  columns = x.shape[-1]
  blocks = x.size // columns // block
  width = width_of(columns, 2 * _SHORT // block)
  leaf, leaf_spec = blocks_of_leaf(x.shape, (block // 32, width))
  like = functools.partial(
    jax.ShapeDtypeStruct, manual_axis_type=jax.typeof(x).mat
  )
  shapes = [like((blocks, k, columns), dtype) for dtype in ('int32', 'float32')]
  specs = [pl.BlockSpec((None, k, width), lambda i, j: (i, 0, j))] * 2
  indices, values, *error = pl.pallas_call(
    _search,
    grid=(blocks, -(-columns // width)),
    in_specs=[leaf_spec],
    out_specs=specs + [leaf_spec] * with_error,
    out_shape=shapes + [like(leaf, 'float32')] * with_error,
    scratch_shapes=[pltpu.VMEM((block, width), jnp.int32)],
    compiler_params=pltpu.CompilerParams(
      dimension_semantics=('parallel', 'parallel'),
    ),
    interpret=interpret,
  )(x.astype(jnp.float32).reshape(leaf))
  return [indices, values, *(part.reshape(x.shape) for part in error)]


def _search(x_ref: Any, indices_ref: Any, values_ref: Any, *refs: Any) -> None:
  """The kernel of `take_largest`. A group has one row of each strip."""
  *error_refs, left_ref = refs  # The magnitudes that are not taken yet
  k, width = indices_ref.shape
  height = x_ref.shape[0] // GROUP
  group = jax.lax.broadcasted_iota(jnp.int32, (height, width), 0)
  nothing = jnp.full_like(group, _TAKEN)
  over_strips = functools.partial(_over_strips, group.shape)

  def fill(strip, rows, maxima):
    left_ref[rows] = magnitudes = magnitude_bits(x_ref[rows])
    return jnp.maximum(maxima, magnitudes)

  maxima = over_strips(fill, nothing)
  rank = _ranks(maxima, k) if searches_groups(GROUP * height, k) else group

  def take_next(j, last_row):
    def compare(strip, rows, carry):
      best, labels = carry
      left = jnp.where(group == last_row - rows.start, _TAKEN, left_ref[rows])
      left_ref[rows] = left
      sign = jax.lax.shift_right_logical(
        x_ref[rows].view(jnp.int32), jnp.int32(31)
      )
      wins = left > best
      return jnp.where(wins, left, best), jnp.where(
        wins, strip << 17 | sign, labels
      )

    # The bits of a label: strip (4), the group's rank (8), group (8), sign (1)
    best, labels = over_strips(compare, (nothing, nothing))
    best = jnp.where(rank < 0, _TAKEN, best)
    magnitude, label = _first_largest(best, labels | rank << 9 | group << 1)
    row = (label >> 17) * height + (label >> 1 & 255)
    indices_ref[jax.ds(j, 1)] = row
    values_ref[jax.ds(j, 1)] = (magnitude | label << 31).view(jnp.float32)
    return row

  last_row = jax.lax.fori_loop(0, k, take_next, nothing[:1])

  def write_error(strip, rows, _):
    is_taken = (left_ref[rows] == _TAKEN) | (group == last_row - rows.start)
    error_refs[0][rows] = jnp.where(is_taken, 0, x_ref[rows])

  if error_refs:
    over_strips(write_error, None)


def _over_strips(shape: tuple[int, ...], body: Any, carry: Any) -> Any:
  """Folds `body(strip, its rows, carry)` over the strips of a block."""
  height, width = shape

  def step(strip, carry):
    strip = strip.astype(jnp.int32)
    return body(strip, jax.ds(strip * height, height), carry)

  # Wide rows can be read only from constant or aligned positions.
  return jax.lax.fori_loop(0, GROUP, step, carry, unroll=width > LANES)


def _first_largest(
  keys: jax.Array, labels: jax.Array
) -> tuple[jax.Array, jax.Array]:
  """Returns the largest key of each column, and the lowest label that has it."""
  key = keys.max(axis=0, keepdims=True)
  return key, jnp.where(keys == key, labels, _LAST).min(axis=0, keepdims=True)


def _ranks(keys: jax.Array, k: int) -> jax.Array:
  """Returns the ranks of the k largest keys >= 0 of each column; negative for the others."""
  row = jax.lax.broadcasted_iota(jnp.int32, keys.shape, 0)

  def mark(rank, left):
    return jnp.where(row == _first_largest(left, row)[1], -1 - rank, left)

  return -1 - jax.lax.fori_loop(0, k, mark, keys)


def place_entries(
  indices: jax.Array, values: jax.Array, block: int, *, interpret: bool = False
) -> jax.Array:
  """Returns the sum of the workers' sparse columns, [blocks * block, columns].

  Args:
    indices: int32 [workers, blocks, k, columns], k different rows of a block.
    values: float32, of the same shape.
    block: the rows of a block, a multiple of 32.
    interpret: whether to run on CPU, for tests.
  """
  from jax.experimental import pallas as pl
  from jax.experimental.pallas import tpu as pltpu

  workers, blocks, k, columns = indices.shape
  # A strip of rows stays in registers while all k entries pass.
  height = max(n for n in range(8, 257, 8) if block % n == 0)

  def kernel(indices_ref, values_ref, total_ref):
    is_first = pl.program_id(2) == 0
    row = jax.lax.broadcasted_iota(jnp.int32, (height, LANES), 0)

    @pl.loop(0, block // height)
    def _(strip):
      start = pl.multiple_of(strip * height, 8)

      def place(j, part):
        entry = pl.ds(j, 1)
        is_sent = row == indices_ref[entry] - start
        return jnp.where(is_sent, values_ref[entry], part)

      part = jax.lax.fori_loop(0, k, place, jnp.zeros(row.shape, jnp.float32))
      rows = pl.ds(start, height)
      total_ref[rows] = jnp.where(is_first, 0, total_ref[rows]) + part

  entries = pl.BlockSpec((None, None, k, LANES), lambda i, j, w: (w, i, 0, j))
  varying = jax.typeof(indices + values).mat
  return pl.pallas_call(
    kernel,
    grid=(blocks, -(-columns // LANES), workers),
    in_specs=[entries, entries],
    out_specs=pl.BlockSpec((block, LANES), lambda i, j, w: (i, j)),
    out_shape=jax.ShapeDtypeStruct(
      (blocks * block, columns), jnp.float32, manual_axis_type=varying
    ),
    compiler_params=pltpu.CompilerParams(
      dimension_semantics=('parallel', 'parallel', 'arbitrary')
    ),
    interpret=interpret,
  )(indices, values)

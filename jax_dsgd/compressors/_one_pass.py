"""Kernels for TPU that encode a matrix while they read it once.

XLA for TPU reads a matrix again for every scale that its entries are divided
by, and once more to subtract what was sent. `in_one_pass` runs the same
functions on slabs of tiles that fit into the chip's fast memory.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.sharding import AxisType

from jax_dsgd.compressors import _tiles
from jax_dsgd.compressors._bits import hash_words, random_words, seeds
from jax_dsgd.compressors._compressor import EncodeWithError, Payload

_SLAB = 2**17  # entries up to which a slab is widened: half a megabyte
TALLEST = 4096  # rows of a slab, at most
LANES = 128  # entries of a tile's row
# Smaller leaves fit into the fast memory, where a second pass costs little.
_SMALLEST = 2**18

# (tiles, their flat indices, scalars) -> arrays [groups or 1, ..., columns]
SlabFunction = Callable[[jax.Array, jax.Array, Sequence[jax.Array]], Any]
# () -> random words, uint32, one per entry
Draw = Callable[[], jax.Array]


class Shared(NamedTuple):
  """A number that all parts of a payload need, such as the scale of a leaf.

  Attributes:
    name: of the payload's entry.
    of_slab: from tiles to float32 [n, columns].
    of_leaf: from these results of all slabs to the entry, a scalar or [1, 1].
  """

  name: str
  of_slab: Callable[[jax.Array], jax.Array]
  of_leaf: Callable[[jax.Array], jax.Array]


class TileCoder(NamedTuple):
  """A wire format of tiles, whose parts of `groups` groups are independent.

  Attributes:
    encode: `(tiles, draw) -> payload`, and `(tiles, draw, shared) -> payload`
      without the entry that is shared.
    decode: `payload -> tiles`.
    groups: the height of a part; None if the columns depend on each other.
    shared: what the parts share, or None.
    draws: whether `encode` calls `draw`.
  """

  encode: Callable[..., Payload]
  decode: Callable[[Payload], jax.Array]
  groups: int | None = 1
  shared: Shared | None = None
  draws: bool = True


class PadsRows(functools.partial):
  """An `EncodeWithError` that also takes a matrix without its rows of padding.

  The error has the rows that it was given, which saves two copies of the leaf.
  """


def encode(coder: TileCoder, key: jax.Array, x: jax.Array) -> Payload:
  """Returns the payload of a leaf; on TPU it is read once, or twice if the parts share a number."""

  def at_once(x):
    tiles = _tiles.split(x)

    def draw():
      return random_words(key, tiles.shape)

    if coder.shared is None:
      return coder.encode(tiles, draw)
    name, of_slab, of_leaf = coder.shared
    shared = of_leaf(of_slab(tiles))
    return {**coder.encode(tiles, draw, shared), name: shared}

  if not can_run(x.shape, coder.groups):
    return at_once(x)
  return jax.lax.platform_dependent(
    x,
    tpu=lambda x: _encode_in_slabs(coder, key, x, with_error=False)[0],
    default=at_once,
  )


def with_error(
  coder: TileCoder, shape: tuple[int, ...]
) -> EncodeWithError | None:
  """Returns `Compressor.encode_with_error` of a leaf, or None where kernels cannot run."""
  if not can_run(shape, coder.groups):
    return None
  return PadsRows(_encode_in_slabs, coder, with_error=True)


def _encode_in_slabs(
  coder: TileCoder, key: jax.Array, x: jax.Array, *, with_error: bool
) -> tuple[Payload, Any]:
  """Returns the payload of a leaf, and what it loses or ()."""
  scalars = [*seeds(key)] if coder.draws else []
  shared = {}
  if coder.shared is not None:
    name, of_slab, of_leaf = coder.shared

    def find(tiles, index, scalars):
      # x is often a sum, which the second pass would compute again.
      copy = tiles.reshape(-1, tiles.shape[-1]) if with_error else ()
      return of_slab(tiles), copy

    parts, copy = in_one_pass(find, x)
    shared[name] = of_leaf(parts)
    scalars.append(shared[name].reshape(()))
    x = copy if with_error else x

  def encode_slab(tiles, index, scalars):
    number = [scalars[-1][0, 0]] if shared else []
    payload = coder.encode(
      tiles, lambda: hash_words(index, *scalars[:2]), *number
    )
    if not with_error:
      return payload, ()
    whole = {**payload, **dict(zip(shared, number, strict=True))}
    return payload, (tiles - coder.decode(whole)).reshape(-1, tiles.shape[-1])

  payload, error = in_one_pass(
    encode_slab,
    x,
    scalars,
    groups=coder.groups or 1,
    in_place=with_error and bool(shared),
  )
  return {**payload, **shared}, error


def can_run(shape: tuple[int, ...], groups: int | None = 1) -> bool:
  """Whether a leaf can be encoded in slabs of so many groups, where it is traced."""
  return (
    groups is not None
    and _tiles.are_tiled(shape)
    and math.prod(shape) >= _SMALLEST
    and shape[-1] >= LANES
    and groups * _tiles.ROWS <= TALLEST
    and is_on_one_chip()
  )


def is_on_one_chip() -> bool:
  """Whether what is traced may run on a TPU, and is not partitioned.

  XLA does not partition kernels. So they run inside `shard_map` over all axes of
  the mesh, as on `runtime.on_mesh`, and where there is only one chip.
  """
  mesh = jax.sharding.get_abstract_mesh()
  if mesh.empty:
    return jax.default_backend() == 'tpu' and jax.device_count() == 1
  device = mesh.abstract_device
  if device is not None and device.platform != 'tpu':
    return False
  types = set(mesh.axis_types)
  return types == {AxisType.Manual} or (types, mesh.size) == (
    {AxisType.Auto},
    1,
  )


def in_one_pass(
  function: SlabFunction,
  x: jax.Array,
  scalars: Sequence[jax.Array] | jax.Array = (),
  *,
  groups: int = 1,
  in_place: bool = False,
  interpret: bool = False,
) -> Any:
  """Applies a function to every slab of a leaf, and joins the results.

  Args:
    function: from the float32 tiles of a slab [groups, 4, 8, columns], the flat
      indices of their entries and the scalars to a tree of arrays. Their first
      axis is one of groups or rows, their last one that of columns. Columns
      must not depend on each other: those beyond the edge hold anything.
    x: a leaf for which `can_run`. Rows that its last group lacks count as zeros.
    scalars: of 4 bytes each.
    groups: how many groups of rows a slab has at least; its height is a
      multiple of that.
    in_place: whether the last result, of the size of x, may overwrite x.
    interpret: whether to run on CPU, for tests.
  """
  # Imported here, because few programs need it.
  from jax.experimental import pallas as pl

  slab = slab_of(x.shape, groups)
  columns = x.shape[-1]
  rows = slab[0] * _tiles.ROWS

  dtypes = [scalar.dtype for scalar in scalars]

  def run(tiles, index, words):
    values = [
      jax.lax.bitcast_convert_type(words[i : i + 1, :1], dtype)
      for i, dtype in enumerate(dtypes)
    ]
    return function(tiles, index, [value[None, None] for value in values])

  def kernel(words_ref, x_ref, *result_refs):
    row = jax.lax.broadcasted_iota(jnp.int32, (rows, slab[-1]), 0)
    column = jax.lax.broadcasted_iota(jnp.int32, (rows, slab[-1]), 1)
    row += pl.program_id(0) * rows
    column += pl.program_id(1) * slab[-1]
    index = (row * columns + column).astype(jnp.uint32).reshape(slab)
    tiles = x_ref[...].astype(jnp.float32).reshape(slab)
    if x.size // columns % rows:
      # Beyond the end of x is anything.
      tiles = jnp.where(index < jnp.uint32(x.size), tiles, 0)
    results = run(tiles, index, words_ref[...])
    for ref, result in zip(result_refs, jax.tree.leaves(results), strict=True):
      ref[...] = result.reshape(ref.shape)

  # Scalars enter as rows of words, because `vmap` cannot batch scalar memory.
  words = [jax.lax.bitcast_convert_type(s, jnp.uint32) for s in scalars]
  words = jnp.stack(words or [jnp.uint32(0)])
  words = jnp.broadcast_to(words[:, None], (words.size, LANES))
  results = jax.eval_shape(
    run,
    jax.ShapeDtypeStruct(slab, jnp.float32),
    jax.ShapeDtypeStruct(slab, jnp.uint32),
    words,
  )
  parts, structure = jax.tree.flatten(results)
  joined = _call(
    kernel, words, x, parts, slab, in_place=in_place, interpret=interpret
  )
  return jax.tree.unflatten(structure, joined)


def slab_of(shape: tuple[int, ...], groups: int) -> tuple[int, ...]:
  """Returns the shape of slabs: some multiple of `groups` high, and as wide as they may be.

  The last slabs may reach beyond the edges. Of a stack of matrices each one has
  whole slabs if it can.
  """
  *stack, rows, columns = shape
  heights = range(groups, max(groups, 8) + 1, groups)
  if stack:
    whole = [h for h in heights if rows % (h * _tiles.ROWS) == 0]
    heights = whole or heights
  height = max(heights)
  return (
    height,
    4,
    8,
    width_of(columns, _SLAB // (height * _tiles.ROWS * LANES)),
  )


def width_of(columns: int, most: int) -> int:
  """Returns a width of 1 to `most` tiles that divides the columns, rounded up to tiles."""
  tiles = -(-columns // LANES)
  return LANES * max(n for n in range(1, max(most, 1) + 1) if tiles % n == 0)


def _call(
  kernel: Callable[..., None],
  words: jax.Array,
  x: jax.Array,
  parts: Sequence[jax.ShapeDtypeStruct],
  slab: tuple[int, ...],
  *,
  in_place: bool,
  interpret: bool,
) -> list[jax.Array]:
  """Runs a kernel on all slabs of x, and joins the parts that each one returns."""
  from jax.experimental import pallas as pl
  from jax.experimental.pallas import tpu as pltpu

  columns = x.shape[-1]
  rows = slab[0] * _tiles.ROWS
  groups = -(-x.size // (columns * _tiles.ROWS))
  grid = (-(-groups // slab[0]), -(-columns // slab[-1]))
  leaf, leaf_spec = blocks_of_leaf(x.shape, slab)

  def length_of(part):
    """Returns how long a joined result is, without what the last slab has beyond the end."""
    return -(-part.shape[0] * groups // slab[0])

  def blocks_of(part):
    """Returns the shape of a joined result, and its blocks."""
    if part.shape == (rows, slab[-1]):
      return leaf, leaf_spec
    # Blocks of memory have whole tiles, or an axis as long as the array's. So
    # results with fewer rows than a tile get an axis of their own per slab.
    is_low = part.ndim == 2 and part.shape[0] % (32 // part.dtype.itemsize)
    block = (1, *part.shape) if is_low else part.shape
    place = functools.partial(_place, len(block))
    length = grid[0] if is_low else length_of(part)
    return (length, *block[1:-1], columns), pl.BlockSpec(block, place)

  blocks = [blocks_of(part) for part in parts]
  shapes = [
    jax.ShapeDtypeStruct(shape, part.dtype, manual_axis_type=jax.typeof(x).mat)
    for (shape, _), part in zip(blocks, parts, strict=True)
  ]
  joined = pl.pallas_call(
    kernel,
    grid=grid,
    in_specs=[
      pl.BlockSpec(words.shape, lambda i, j: (0, 0)),
      leaf_spec,
    ],
    out_specs=[spec for _, spec in blocks],
    out_shape=shapes,
    # What x is computed from is read instead of x.
    compiler_params=pltpu.CompilerParams(
      allow_input_fusion=[False, True],
      dimension_semantics=('parallel', 'parallel'),
    ),
    input_output_aliases={1: len(parts) - 1} if in_place else {},
    cost_estimate=pl.CostEstimate(
      flops=20 * x.size,
      transcendentals=0,
      bytes_accessed=sum(a.size * a.dtype.itemsize for a in (x, *shapes)),
    ),
    interpret=interpret,
  )(words, x.reshape(leaf))
  return [
    whole.reshape(x.shape)
    if part.shape == (rows, slab[-1])
    else whole.reshape(-1, *part.shape[1:-1], columns)[: length_of(part)]
    for whole, part in zip(joined, parts, strict=True)
  ]


def blocks_of_leaf(shape: tuple[int, ...], slab: tuple[int, ...]) -> Any:
  """Returns the shape in which kernels read and write a leaf, and its blocks.

  It is the leaf's own shape if slabs fit into its last two axes. XLA would copy
  what it reshapes instead of fusing it.
  """
  from jax.experimental import pallas as pl

  rows, width = slab[0] * _tiles.ROWS, slab[-1]
  if shape[-2] % rows:
    shape = (math.prod(shape[:-1]), shape[-1])
  counts = (*shape[:-2], -(-shape[-2] // rows))

  def place(i, j, *_):
    index = [j]
    for count in reversed(counts):
      index.insert(0, jax.lax.rem(i, jnp.int32(count)))
      i = jax.lax.div(i, jnp.int32(count))
    return tuple(index)

  return shape, pl.BlockSpec((*[None] * (len(shape) - 2), rows, width), place)


def _place(ndim: int, i: jax.Array, j: jax.Array) -> tuple[Any, ...]:
  """Returns which block of a result belongs to slab (i, j)."""
  return (i, *(0,) * (ndim - 2), j)

"""The selection in tiles that DeMo and SparseLoCo share."""

from __future__ import annotations

import math

import jax

from jax_dsgd import compressors
from jax_dsgd._internal import leaves, matrices

SIDE = 64  # of a full tile, in the code of both methods


@leaves.cached
def tile_top_k(
  fraction: float, tile: matrices.Shape, side: int = SIDE
) -> compressors.Compressor:
  """Sends as many entries of each tile as the fraction is of a full one."""
  size = math.prod(tile)
  k = min(max(round(fraction * side**2), 1), size)
  return compressors.block_top_k(k / size, block=size)


@leaves.cached
def binned_top_k(
  fraction: float, view: matrices.View
) -> compressors.Compressor:
  """Sends the largest entries of each tile of a leaf in two bits."""
  tile = view.tile(SIDE)
  sparse = compressors.then(tile_top_k(fraction, tile), compressors.binned())
  return per_matrix(sparse, view, tile)


def per_matrix(
  sparse: compressors.Compressor, view: matrices.View, tile: matrices.Shape
) -> compressors.Compressor:
  """Applies a sparse compressor to each matrix of a leaf, as a vector of its tiles."""
  padded = (n + -n % t for n, t in zip(view.folded[-2:], tile, strict=True))
  flat = jax.ShapeDtypeStruct((math.prod(padded),), 'float32')

  def encode(key, x):
    rows = view.to_tiles(x, tile).reshape(-1, flat.size)
    return jax.vmap(lambda row: sparse.encode(key, row))(rows)

  def mapped(decode, axis):
    """Maps a function `(payload, ..., like, key)` over the payload's axis of matrices."""

    def decode_leaf(payload, *arguments):
      *weights, _, key = arguments
      rows = jax.vmap(lambda p: decode(p, *weights, flat, key), axis)(payload)
      return view.from_tiles(rows, tile)

    return decode_leaf

  return compressors.Compressor(
    name=f'per_matrix({sparse!r})',
    encode=encode,
    decode=mapped(sparse.decode, 0),
    decode_sum=mapped(sparse.decode_sum, 1),
    senders=mapped(sparse.senders, 1),
    by_feature=True,  # Leaves keep their axes.
  )

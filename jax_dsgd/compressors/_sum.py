"""A kernel for TPU that decodes the payloads of several workers, and writes only their sum.

XLA for TPU writes words and scales to memory as often as they are used.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Callable

import jax
import jax.numpy as jnp

from jax_dsgd.compressors import _one_pass, _tiles
from jax_dsgd.compressors._compressor import Payload

_WORKERS = 8  # whose payloads are decoded together, at most
_SMALL = (
  2**15
)  # entries of a leaf whose operations take less than starting them


def in_one_pass(
  decode: Callable[[Payload], jax.Array],
  shape: tuple[int, ...],
  groups: int | None = 1,
) -> Callable[[Payload], jax.Array] | None:
  """Returns `Compressor.sum_in_one_pass` of a leaf, or None where kernels cannot run.

  Args:
    decode: from the payload of a slab to its tiles. What is shared by the whole
      leaf has the shape [1, 1].
    shape: of the leaf.
    groups: the height of the parts that can be decoded apart.
  """
  if groups is None or not _one_pass.can_run(shape, groups):
    return None
  return functools.partial(
    sum_payloads, decode=decode, shape=shape, groups=groups
  )


def at_once(
  decode: Callable[..., jax.Array], shape: tuple[int, ...]
) -> Callable[[Payload], jax.Array] | None:
  """Returns `Compressor.sum_in_one_pass` of a small leaf, or None for other leaves.

  It applies `Compressor.decode`, without a key, to several payloads per operation.
  """
  if math.prod(shape) > _SMALL or not _one_pass.is_on_one_chip():
    return None
  like = jax.ShapeDtypeStruct(shape, jnp.float32)

  def add(total, payloads):
    return total + jax.vmap(lambda x: decode(x, like, None))(payloads).sum(
      0
    ), None

  def sum_batches(payloads):
    first = jax.tree.leaves(payloads)[0]
    size = _batch_size(len(first))
    batches = jax.tree.map(
      lambda x: x.reshape(-1, size, *x.shape[1:]), payloads
    )
    return jax.lax.scan(add, jnp.zeros_like(first, like.dtype, shape), batches)[
      0
    ]

  return sum_batches


def _batch_size(workers: int) -> int:
  return max(n for n in range(1, _WORKERS + 1) if workers % n == 0)


def sum_payloads(
  payloads: Payload,
  *,
  decode: Callable[[Payload], jax.Array],
  shape: tuple[int, ...],
  groups: int = 1,
  interpret: bool = False,
) -> jax.Array:
  """Returns the sum of the leaves that payloads [workers, ...] stand for.

  See `in_one_pass` for the arguments.
  """
  from jax.experimental import pallas as pl
  from jax.experimental.pallas import tpu as pltpu

  parts, structure = jax.tree.flatten(payloads)
  slab = _one_pass.slab_of(shape, groups)
  height, width = slab[0], slab[-1]
  total_groups = _tiles.tiles_of(shape)[0]
  slabs = -(-total_groups // height)
  leaf, leaf_spec = _one_pass.blocks_of_leaf(shape, slab)
  workers = len(parts[0])
  together = _batch_size(workers)

  is_shared = [part.size == workers for part in parts]

  def blocks_of(part, shared):
    """Returns a part of the payloads as kernels read it, and its blocks."""
    if shared:
      numbers = part.reshape(workers, 1, 1, 1)
      numbers = jnp.broadcast_to(numbers, (workers, 1, 1, _one_pass.LANES))
      return numbers, pl.BlockSpec(
        (together, 1, 1, _one_pass.LANES), lambda i, j, w: (w, 0, 0, 0)
      )
    # Several rows for each group, or one for a few groups
    length = part.shape[1] // total_groups * height or height // groups
    if part.ndim == 3:
      missing = slabs * length - part.shape[1]
      part = jnp.pad(part, ((0, 0), (0, missing), (0, 0)))
      part = part.reshape(workers, slabs, length, -1)
      length = 1
    axes = part.shape[2:-1]
    return part, pl.BlockSpec(
      (together, length, *axes, width),
      lambda i, j, w: (w, i, *(0 for _ in axes), j),
    )

  arrays, specs = zip(*map(blocks_of, parts, is_shared), strict=True)

  def kernel(*refs):
    *part_refs, total_ref = refs

    def part_of(worker, ref, part, shared):
      own = ref[worker]
      if shared:
        return own[0, :1, :1]
      return own[0] if part.ndim == 3 else own

    # Traced once for all workers
    decode_one = jax.jit(decode)
    decoded = []
    for worker in range(together):
      own = [
        part_of(worker, ref, part, shared)
        for ref, part, shared in zip(part_refs, parts, is_shared, strict=True)
      ]
      decoded.append(decode_one(jax.tree.unflatten(structure, own)))
    total = functools.reduce(jnp.add, decoded).reshape(total_ref.shape)
    if workers > together:
      total = jnp.where(pl.program_id(2) == 0, total, total_ref[...] + total)
    total_ref[...] = total

  total = pl.pallas_call(
    kernel,
    grid=(slabs, -(-shape[-1] // width), workers // together),
    in_specs=specs,
    out_specs=leaf_spec,
    out_shape=jax.ShapeDtypeStruct(
      leaf, jnp.float32, manual_axis_type=jax.typeof(parts[0]).mat
    ),
    compiler_params=pltpu.CompilerParams(
      dimension_semantics=('parallel', 'parallel', 'arbitrary')
    ),
    cost_estimate=pl.CostEstimate(
      flops=20 * workers * math.prod(shape),
      transcendentals=0,
      bytes_accessed=4 * math.prod(shape)
      + sum(x.size * x.dtype.itemsize for x in parts),
    ),
    interpret=interpret,
  )(*arrays)
  return _tiles.unsplit(total, shape)

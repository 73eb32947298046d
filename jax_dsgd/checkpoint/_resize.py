"""The state of W workers, for another number of workers."""

from __future__ import annotations

import math
from typing import Any

import jax
import numpy as np
from jax.sharding import NamedSharding, PartitionSpec

from jax_dsgd._internal import checks, leaves, membership, shards
from jax_dsgd._internal.leaves import PyTree


def resize_workers(rows: PyTree, count: int) -> PyTree:
  """Returns the state of W workers for another number of workers.

  * Float leaves (parameters, momenta, memories, references): each new row is
    the mean over the old rows. This preserves every mean over workers, also
    that of memories that are still to be sent. A sum over workers changes by
    the factor count / W, as it should for weights that sum to W. References
    become equal on all workers, and differences between workers 0, which is
    right for any new topology. With the state of push-sum in the tree, the mean
    has its weights, since push-sum preserves the weighted mean of parameters.
  * Counters and other integers: the largest row (for byte counters of two
    words: the largest number), so that no schedule goes back.
  * Chunks, of which each worker has one, as in `transforms.sharded`: the whole
    leaf is cut again.
  * Keys: if the workers shared one key, they still do. If each had its own, the
    old workers keep theirs, and new ones derive a key from them.

  Args:
    rows: a tree whose leaves have a leading axis of W rows.
      Resize the parameters and the state of their optimizer together, and pass
      all W rows: references and trackers hold a share of every worker.
    count: the new number of rows.

  Raises:
    ValueError: a count that is not an integer >= 1; leaves with different
      numbers of rows; a leaf in chunks of which only a group of workers has all;
      the state of sharded embedding tables or of pipeline stages.

  >>> import jax.numpy as jnp
  >>> resize_workers({'x': jnp.array([1.0, 3.0]), 'step': jnp.array([7, 8])}, 3)['x'].tolist()
  [2.0, 2.0, 2.0]
  """
  count = checks.integer('resize_workers: count', count)
  _require_rows(rows)
  if all(leaf.shape[0] == count for leaf in jax.tree.leaves(rows)):
    return rows

  membership.refuse_partitions('resize_workers', rows)
  _require_one_chunk_per_worker(rows)
  rows = jax.tree.map(_on_auto_axes, rows)
  is_old = np.ones(jax.tree.leaves(rows)[0].shape[0], bool)
  return membership.new_rows(rows, is_old, count)


def _require_rows(rows: PyTree) -> None:
  """Refuses states of which only a part has rows, such as behind `Workers.reduce`."""
  sizes: dict[Any, str] = {}
  for path, x in jax.tree_util.tree_leaves_with_path(rows):
    sizes.setdefault(x.shape[0] if x.shape else 'no', leaves.path_text(path))
  if len(sizes) > 1:
    (size, name), (other_size, other), *_ = sizes.items()
    raise ValueError(
      f'resize_workers: all leaves must have one row per worker, got {size} rows of {name!r} and '
      f'{other_size} of {other!r}: of a chain with Workers.reduce, resize only its state'
    )


def _on_auto_axes(x: Any) -> Any:
  """Returns an array in the same place; Explicit axes would refuse `x[0]`."""
  sharding = getattr(x, 'sharding', None)
  if not isinstance(sharding, NamedSharding):
    return x
  mesh: Any = sharding.mesh  # of devices, as x is an array
  sharding = NamedSharding(leaves.with_auto_axes(mesh), sharding.spec)
  return jax.device_put(x, sharding)


def _require_one_chunk_per_worker(rows: PyTree) -> None:
  """Refuses chunks that groups of workers share, since the groups are not known here."""
  for name, x, cut in leaves.chunks_by_name(rows):
    workers = x.shape[0]
    size = math.ceil(cut.length / workers)
    if x.shape[cut.axis] != size:
      raise ValueError(
        f'leaf {name!r} must have one chunk of size {size} per worker to be '
        f'resized, got {workers} chunks of size {x.shape[cut.axis]}'
      )


def with_rows(rows: PyTree, count: int) -> PyTree:
  """Returns the shapes of a state with another number of rows.

  The devices of the workers cannot hold one row each, so they share another axis.
  """
  membership.refuse_partitions('resize_workers', rows)
  _require_one_chunk_per_worker(rows)

  def shape_of(x, cut):
    shape = [count, *x.shape[1:]]
    if cut is not None:
      shape[cut.axis] = math.ceil(cut.length / count)
    sharding = _on_device(x)
    if isinstance(sharding, NamedSharding):
      used = jax.tree.leaves(tuple(sharding.spec))
      axes = {name: sharding.mesh.shape[name] for name in used}
      spec = shards.completed_spec(sharding.spec[1:], shape[1:], axes)
      sharding = NamedSharding(sharding.mesh, PartitionSpec(None, *spec))
    return jax.ShapeDtypeStruct(tuple(shape), x.dtype, sharding=sharding)

  arrays, structure = jax.tree.flatten(rows)
  return structure.unflatten(map(shape_of, arrays, leaves.cuts_of(rows)))


def resize_like(rows: PyTree, like: PyTree) -> PyTree:
  """Resizes rows to the number of workers of `like`, and distributes them in the same way."""
  count = jax.tree.leaves(like)[0].shape[0]
  # In one program, no device holds more than its part of the old and of the new rows.
  resize = jax.jit(
    lambda rows: resize_workers(rows, count),
    out_shardings=jax.tree.map(_on_device, like),
  )
  placed = resize(jax.tree.map(_on_auto_axes, rows))
  # An offloaded leaf needs `device_put`, or its type does not record its memory.
  return jax.tree.map(lambda x, y: jax.device_put(x, y.sharding), placed, like)


def _on_device(x: jax.Array) -> jax.sharding.Sharding | None:
  return x.sharding and x.sharding.with_memory_kind('device')

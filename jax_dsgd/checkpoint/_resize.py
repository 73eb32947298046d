"""The state of W workers, for another number of workers."""

from __future__ import annotations

import math
from typing import Any

import jax
import numpy as np
from jax.sharding import NamedSharding, PartitionSpec

from jax_dsgd._internal import checks, compilations, leaves, membership, shards
from jax_dsgd._internal.formats import stored
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.checkpoint import _named, _wrapped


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
      If the tree holds a state of `Workers.wrap_optimizer`, only that has rows,
      and all else is returned as it is.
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
  if wrapped := _wrapped.names(rows):
    if count > 1:
      _wrapped.require_offsets(rows)
    return _merged(_resized(leaves.only(rows, wrapped), count), rows)
  return _resized(rows, count)


def _merged(part: PyTree, tree: PyTree) -> PyTree:
  return _named.replaced(tree, leaves.by_name(part))


def _resized(rows: PyTree, count: int) -> PyTree:
  _require_rows(rows)
  if all(leaf.shape[0] == count for leaf in jax.tree.leaves(rows)):
    return rows

  membership.refuse_partitions('resize_workers', rows)
  _require_one_chunk_per_worker(rows)
  rows = _wrapped.without_owners(jax.tree.map(_on_auto_axes, rows))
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


def changed_rows(like: PyTree, saved: dict[str, str]) -> tuple[set[str], int]:
  """Returns the leaves that were saved with another number of rows, and that number."""
  named = jax.tree.leaves_with_path(like)
  new = {leaves.path_text(path): np.shape(x) for path, x in named}
  old = {name: stored.shape_in(x) for name, x in saved.items()}
  counts = {x: (old[x][0], new[x][0]) for x in new if new[x] and old.get(x)}
  names = _wrapped.names(like)
  if not names and all(old.values()) and len(set(counts.values())) == 1:
    names = set(new)
  # Elsewhere, as behind `Workers.reduce`, rows have changed as the byte counters have.
  meters = [leaves.path_text(p) for p, x in named if leaves.is_meter(p, x)]
  changes = [counts[x] for x in sorted(names) or meters if x in counts]
  if not changes or changes[0][0] == changes[0][1]:
    return set(), 0
  return names or {x for x in counts if counts[x] == changes[0]}, changes[0][0]


def with_rows(like: PyTree, names: set[str], count: int) -> PyTree:
  """Returns a tree in which some leaves are shapes with another number of rows.

  The devices of the workers cannot hold one row each, so they share another axis.
  """
  rows = leaves.only(like, names)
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
  shapes = structure.unflatten(map(shape_of, arrays, leaves.cuts_of(rows)))
  return _merged(shapes, like)


def resize_like(tree: PyTree, like: PyTree, names: set[str]) -> PyTree:
  """Resizes rows to the number of workers of `like`, and distributes them in the same way."""
  rows = leaves.only(tree, names)
  like = leaves.only(like, names)
  count = jax.tree.leaves(like)[0].shape[0]

  def resized_rows(rows):
    return _resized(rows, count)

  # In one program, no device holds more than its part of the old and of the new rows.
  resize = jax.jit(resized_rows, out_shardings=jax.tree.map(_on_device, like))
  # The program's mesh may have Explicit axes.
  with jax.set_mesh(None), compilations.not_stored():
    placed = resize(jax.tree.map(_on_auto_axes, rows))
  # An offloaded leaf needs `device_put`, or its type does not record its memory.
  placed = jax.tree.map(
    lambda x, y: jax.device_put(x, _named.placement(y)), placed, like
  )
  return _merged(placed, tree)


def _on_device(x: jax.Array) -> jax.sharding.Sharding | None:
  sharding = _named.placement(x)
  return sharding and sharding.with_memory_kind('device')

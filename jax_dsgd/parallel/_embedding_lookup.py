"""Looks up rows of embedding tables that are sharded over a group of devices."""

from __future__ import annotations

import functools

import jax
import jax.numpy as jnp

from jax_dsgd import checks, collectives, leaves
from jax_dsgd.leaves import PyTree


def look_up(
  tables: PyTree,
  ids: PyTree,
  *,
  axis_name: str,
  capacity: int | None = None,
) -> PyTree:
  """Looks up rows of tables that a group of devices shares.

  Each device of a group holds the rows r with `r % L = its index` of every
  table, see `shard_tables`. It asks the others for the distinct rows that its
  examples need, and they send these back: two all-to-alls for all tables
  together. The backward pass sends the summed gradient of each row the same way
  back, in a third one.

  The result equals `jnp.take(table, ids, axis=0)` of the whole table, bit for
  bit, except for negative ids. These are empty places and give zeros, so that
  the sum of a *bag* of several ids per example is `look_up(...).sum(axis=-2)`.

  Args:
    tables: this device's shard of each table, float [rows / L, width].
    ids: for each table, the rows to look up, integers of any shape [...].
    axis_name: the axis of the L devices of a group.
    capacity: how many distinct rows of a table this device may ask of each
      other one, see `needed_capacity`; None for as many as any ids can need.

  Returns:
    For each table the vectors, [..., width]. An id that is not in the table
    gives NaN, and so does one beyond the capacity: the loss is then not finite,
    and `transforms.skip_nonfinite` skips the step. Gradients of the tables are
    those of the *mean* loss over the group, if each device has the loss of its
    own examples. With capacity C, a device sends `4 L C` bytes for ids and
    twice `L C` vectors per table.

  Raises:
    ValueError: ids that are no integers, naming the leaf; a capacity that is
      not an integer >= 1.

  >>> from jax_dsgd import parallel, runtime
  >>> tables = parallel.shard_tables(jnp.arange(8.0).reshape(4, 2), shards=2)
  >>> group = runtime.emulate(2, axis_name='shard')
  >>> lookup = group.spmd(lambda table, ids: look_up(table, ids, axis_name='shard'))
  >>> lookup(tables, jnp.array([[3, 0], [3, -1]])).tolist()
  [[[6.0, 7.0], [0.0, 1.0]], [[6.0, 7.0], [0.0, 0.0]]]

  Reference: Zhang et al., "Two-dimensional Sparse Parallelism for Large Scale
    Deep Learning Recommendation Model Training", arXiv 2508.03854.
  """
  if capacity is not None:
    capacity = checks.integer('look_up: capacity', capacity)
  _require_integers(ids)
  shards = collectives.worker_count(axis_name)

  # Ask for each distinct row once.
  requests = jax.tree.map(
    lambda table, ids: _request(ids, len(table), shards, capacity), tables, ids
  )
  rows, places = jax.tree.transpose(
    jax.tree.structure(tables), jax.tree.structure((0, 0)), requests
  )
  asked_rows = collectives.all_to_all(rows, axis_name)

  # Answer the others, and distribute what they answer over the examples.
  answers = jax.tree.map(lambda table, rows: table[rows], tables, asked_rows)
  vectors = _exchange(answers, axis_name)
  return jax.tree.map(_place, vectors, places, ids)


@functools.partial(jax.custom_vjp, nondiff_argnums=(1,))
def _exchange(answers: PyTree, axis_name: str) -> PyTree:
  """Sends answers [L, C, width] to those who asked; gradients go back, and are averaged."""
  return collectives.all_to_all(answers, axis_name)


def _exchange_forward(answers, axis_name):
  return _exchange(answers, axis_name), None


def _exchange_backward(axis_name, _, gradients):
  shards = collectives.worker_count(axis_name)
  returned = collectives.all_to_all(gradients, axis_name)
  return (jax.tree.map(lambda g: g / shards, returned),)


_exchange.defvjp(_exchange_forward, _exchange_backward)


def _request(
  ids: jax.Array, shard_rows: int, shards: int, capacity: int | None
) -> tuple[jax.Array, jax.Array]:
  """Plans the exchange for one table.

  Args:
    ids: the ids to look up, of any shape.
    shard_rows: the number of rows that each device holds.
    shards: L.
    capacity: see `look_up`.

  Returns:
    The rows to ask of each device, [L, C], with zeros in empty slots; and for
    each id the slot of its vector in the answers, of the shape of ids, which is
    L C for an id without an answer.
  """
  flat = ids.reshape(-1).astype(jnp.promote_types(ids.dtype, jnp.int32))
  slots = min(flat.size, shard_rows, capacity or flat.size)
  is_in_table = (flat >= 0) & (flat < shards * shard_rows)

  # Sort by device and row, so that equal ids are neighbors.
  key = (flat % shards) * shard_rows + flat // shards
  key = jnp.where(is_in_table, key, shards * shard_rows)
  order = jnp.argsort(key)
  key = key[order]
  device = key // shard_rows

  # Number the distinct rows of each device from 0.
  is_new = jnp.diff(key, prepend=-1) > 0
  number = jnp.cumsum(is_new)
  first = jnp.searchsorted(device, jnp.arange(shards + 1), method='compare_all')
  number = number - number[first[device]]

  is_sent = (device < shards) & (number < slots)
  slot = jnp.where(is_sent, device * slots + number, shards * slots)
  rows = jnp.zeros(shards * slots, jnp.int32)
  rows = rows.at[slot].set((key % shard_rows).astype(jnp.int32), mode='drop')
  places = jnp.zeros_like(slot).at[order].set(slot)
  return rows.reshape(shards, slots), places.reshape(ids.shape)


def _place(vectors: jax.Array, places: jax.Array, ids: jax.Array) -> jax.Array:
  """Returns the vector of each id: zeros for an empty place, NaN without an answer."""
  flat = vectors.reshape(-1, vectors.shape[-1])
  if jnp.issubdtype(flat.dtype, jnp.floating):
    # The backward pass sums over all examples with the same id.
    flat = leaves.at_least_float32(flat)
  found = jnp.take(flat, places, axis=0, mode='fill').astype(vectors.dtype)
  return jnp.where((ids < 0)[..., None], 0, found)


def _require_integers(ids: PyTree) -> None:
  for path, x in jax.tree_util.tree_leaves_with_path(ids):
    if not jnp.issubdtype(x.dtype, jnp.integer):
      raise ValueError(
        f'look_up: ids of {leaves.leaf_name(path)!r} must be integers, got {x.dtype}'
      )

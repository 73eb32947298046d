"""Looks up rows of embedding tables that are sharded over a group of devices."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp

from jax_dsgd import collectives, transforms
from jax_dsgd._internal import checks, leaves
from jax_dsgd._internal.leaves import PyTree


def look_up(
  tables: PyTree,
  ids: PyTree,
  *,
  axis_name: str | None,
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
    axis_name: the axis of the L devices of a group; None if this device holds
      whole tables.
    capacity: how many distinct rows of a table this device may ask of each
      other one, see `needed_capacity`; None for as many as any ids can need.

  Returns:
    For each table the vectors, [..., width]. An id that is not in the table
    gives NaN, and so does one beyond the capacity: the loss is then not finite,
    and `transforms.skip_nonfinite` skips the step. Gradients of the tables are
    those of the *mean* loss over the group, if each device has the loss of its
    own examples. With capacity C, a device sends `4 L C` bytes for ids and
    twice `L C` vectors per table. Gradients have the size of the shards; for
    large tables use `sparse_value_and_grad`.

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
  _require_integers('look_up', ids)
  _, places, answers = _ask(tables, ids, axis_name, capacity)
  return jax.tree.map(_place, _exchange(answers, axis_name), places, ids)


def sparse_value_and_grad(
  loss: Callable[..., Any],
  *,
  axis_name: str | None,
  capacity: int | None = None,
  has_aux: bool = False,
) -> Callable[..., Any]:
  """Returns a loss of looked-up rows, and its gradients, which are sparse for the tables.

  It computes and sends what `jax.value_and_grad` of a loss with `look_up` does,
  but makes no array of the size of a table. Pass the gradients to
  `algorithms.sparse_2d` and its updates to `optax.apply_updates`, in one jitted
  function that donates parameters and state. The work and temporary memory of a
  step then depend on the number of ids, not on the number of rows.

  Args:
    loss: `loss(params, vectors, *others)`. The tables are None in `params`, and
      `vectors` is the result of `look_up`, a tree like `ids`.
    axis_name: as for `look_up`.
    capacity: as for `look_up`.
    has_aux: whether the loss returns `(loss, aux)`.

  Returns:
    A function `(params, ids, *others)` with the results of `jax.value_and_grad`.
    Each leaf of `ids` has the path of its table in `params`, as in
    `{'tables': {'user': ids}}` or `{'tables/user': ids}`. The gradients of these
    tables are `transforms.SparseRows`.

  Raises:
    ValueError: as for `look_up`; ids whose path is not that of a matrix of
      floats in `params`, or two leaves of ids for one table.

  >>> def loss(params, vectors):
  ...   return params['scale'] * jnp.sum(vectors['table'])
  >>> params = {'scale': jnp.array(2.0), 'table': jnp.ones((4, 1))}
  >>> gradient = sparse_value_and_grad(loss, axis_name=None)
  >>> value, gradients = gradient(params, {'table': jnp.array([3, 1, 3])})
  >>> gradients['table'], gradients['table'].to_dense().tolist()
  (SparseRows(3 rows of float32[4, 1]), [[0.0], [2.0], [0.0], [4.0]])
  """
  if capacity is not None:
    capacity = checks.integer('sparse_value_and_grad: capacity', capacity)

  def run(params, ids, *others, **named):
    _require_integers('sparse_value_and_grad', ids)
    tables = _tables_of(params, ids)
    dense = jax.tree.map_with_path(
      lambda path, x: None if leaves.leaf_name(path) in tables else x, params
    )
    own_ids = _by_name(ids)
    asked_rows, places, answers = _ask(tables, own_ids, axis_name, capacity)

    # Differentiate with respect to the rows that this device was asked for.
    def loss_of_rows(dense, answers):
      received = _exchange(answers, axis_name)
      found = jax.tree.map(_place, received, places, own_ids)
      vectors = jax.tree.map_with_path(
        lambda path, _: found[leaves.leaf_name(path)], ids
      )
      return loss(dense, vectors, *others, **named)

    value, (dense_grads, row_grads) = jax.value_and_grad(
      loss_of_rows, argnums=(0, 1), has_aux=has_aux
    )(dense, answers)
    table_grads = jax.tree.map(_sum_repeats, tables, asked_rows, row_grads)
    gradients = _by_name(dense_grads) | table_grads
    return value, jax.tree.map_with_path(
      lambda path, _: gradients[leaves.leaf_name(path)], params
    )

  return run


def _by_name(tree: PyTree) -> dict[str, Any]:
  """Returns the leaves of a tree by their names, which must be distinct."""
  found = {}
  for path, x in jax.tree.leaves_with_path(tree):
    name = leaves.leaf_name(path)
    if name in found:
      raise ValueError(
        f'sparse_value_and_grad: leaves must have distinct paths, got {name!r} twice'
      )
    found[name] = x
  return found


def _tables_of(params: PyTree, ids: PyTree) -> dict[str, jax.Array]:
  """Returns the parameter at the path of each leaf of ids, by its name."""
  matrices = {
    name: x
    for name, x in _by_name(leaves.communicated(params)).items()
    if x.ndim == 2
  }
  names = list(_by_name(ids))
  if not names or not matrices.keys() >= set(names):
    raise ValueError(
      'sparse_value_and_grad: ids must have the paths of tables in params, among '
      f'{list(matrices)}, got {[name for name in names if name not in matrices]}'
    )
  return {name: jnp.asarray(matrices[name]) for name in names}


def _sum_repeats(
  table: jax.Array, rows: jax.Array, gradients: jax.Array
) -> transforms.SparseRows:
  """Adds up the gradients [L, C, width] of the rows [L, C] that several devices asked for."""
  rows = rows.reshape(-1)
  count = min(rows.size, len(table))
  order = jnp.argsort(rows)
  number = jnp.cumsum(jnp.diff(rows[order], prepend=-1) > 0) - 1
  padding = len(table) + jnp.arange(count, dtype=rows.dtype)
  addends = leaves.at_least_float32(gradients).reshape(-1, table.shape[1])
  sums = jax.ops.segment_sum(addends[order], number, count)
  return transforms.SparseRows(
    indices=padding.at[number].set(rows[order]),
    values=sums.astype(table.dtype),
    rows=len(table),
  )


def _ask(
  tables: PyTree, ids: PyTree, axis_name: str | None, capacity: int | None
) -> tuple[PyTree, PyTree, PyTree]:
  """Asks the group for rows.

  Returns:
    For each table: the rows that the others ask of this device, [L, C]; the
    places of `_request`; and this device's answers, [L, C, width].
  """
  shards = _shard_count(axis_name)

  # Ask for each distinct row once.
  requests = jax.tree.map(
    lambda table, ids: _request(ids, len(table), shards, capacity), tables, ids
  )
  rows, places = jax.tree.transpose(
    jax.tree.structure(tables), jax.tree.structure((0, 0)), requests
  )
  asked_rows = _all_to_all(rows, axis_name)
  answers = jax.tree.map(_take, tables, asked_rows)
  return asked_rows, places, answers


@jax.custom_jvp
def _take(table: jax.Array, rows: jax.Array) -> jax.Array:
  """Returns `table[rows]`, without a copy of the table on TPU.

  A TPU stores a table by columns unless its width is a multiple of 128. To
  gather whole rows XLA would transpose all of it, but not for pieces of 8.
  """
  width = table.shape[-1]
  if table.ndim != 2 or width % 8 or width % 128 == 0:
    return table[rows]
  pieces = table.reshape(len(table), -1, 8)
  columns = jnp.arange(width // 8)[None]
  return pieces[rows.reshape(-1, 1), columns].reshape(*rows.shape, width)


@_take.defjvp
def _take_jvp(primals, tangents):
  table, rows = primals
  return _take(table, rows), tangents[0][rows]


def _shard_count(axis_name: str | None) -> int:
  return 1 if axis_name is None else collectives.worker_count(axis_name)


def _all_to_all(tree: PyTree, axis_name: str | None) -> PyTree:
  return tree if axis_name is None else collectives.all_to_all(tree, axis_name)


@functools.partial(jax.custom_vjp, nondiff_argnums=(1,))
def _exchange(answers: PyTree, axis_name: str | None) -> PyTree:
  """Sends answers [L, C, width] to those who asked; gradients go back, and are averaged."""
  return _all_to_all(answers, axis_name)


def _exchange_forward(answers, axis_name):
  return _exchange(answers, axis_name), None


def _exchange_backward(axis_name, _, gradients):
  shards = _shard_count(axis_name)
  returned = _all_to_all(gradients, axis_name)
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


def _require_integers(caller: str, ids: PyTree) -> None:
  for path, x in jax.tree_util.tree_leaves_with_path(ids):
    if not jnp.issubdtype(x.dtype, jnp.integer):
      raise ValueError(
        f'{caller}: ids of {leaves.leaf_name(path)!r} must be integers, got {x.dtype}'
      )

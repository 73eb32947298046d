"""Embedding tables on groups of devices: cut into shards, and joined again."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jax_dsgd import ledger
from jax_dsgd._internal import checks, leaves
from jax_dsgd._internal.leaves import PyTree


def shard_tables(
  tree: PyTree, *, shards: int, groups: int = 1, tables: str = '*'
) -> PyTree:
  """Cuts tables into shards, and copies them to every group.

  Device s of a group holds the rows r with `r % shards = s`, so that frequent
  ids, which often are the smallest, are spread evenly.

  Use it to start, and with `join_tables` to continue on another number of
  groups: it takes parameters together with the state of their optimizer. On a
  mesh, call it in `jax.jit` with `Workers.sharding` as `out_shardings`, so that
  no device holds a whole table.

  Args:
    tree: whole tables [rows, ...], and vectors of one float per row, such as
      their moments. All other leaves are the same on all devices.
    shards: L, the number of devices of a group.
    groups: M, the number of groups.
    tables: the pattern of the paths of tables and their moments, as for file
      names. Integers and scalars are counters, whatever their path.

  Returns:
    Rows for the M L devices of `runtime.emulate({'group': M, 'shard': L})` or
    of such a mesh: tables are [M L, rows / L, ...].

  Raises:
    ValueError: a table whose rows cannot be divided evenly, naming the leaf.

  >>> shard_tables(jnp.arange(4.0), shards=2, groups=2).tolist()
  [[0.0, 2.0], [1.0, 3.0], [0.0, 2.0], [1.0, 3.0]]
  """
  shards = checks.integer('shard_tables: shards', shards)
  groups = checks.integer('shard_tables: groups', groups)

  def cut(path, x):
    if not _is_table(path, x, tables):
      return jnp.broadcast_to(x, (groups * shards, *x.shape))
    if len(x) % shards:
      raise ValueError(
        f'shard_tables: table {leaves.leaf_name(path)!r} must have a multiple of {shards} rows '
        f'(add unused ones), got {len(x)}'
      )
    by_shard = x.reshape(-1, shards, *x.shape[1:]).swapaxes(0, 1)
    copies = jnp.broadcast_to(by_shard, (groups, *by_shard.shape))
    return copies.reshape(groups * shards, *by_shard.shape[1:])

  return jax.tree.map_with_path(cut, tree)


def join_tables(rows: PyTree, *, shards: int, tables: str = '*') -> PyTree:
  """Returns whole tables, averaged over the groups: undoes `shard_tables`.

  A checkpoint of the result can be continued on any number of groups. Of other
  floats it also returns the mean, and of integers, such as counters, those of
  the first device.

  Args:
    rows: the leaves of all devices, [M L, ...].
    shards: L, the number of devices of a group.
    tables: as for `shard_tables`.

  Raises:
    ValueError: a leaf whose first axis is not a multiple of the shards.

  >>> join_tables(jnp.array([[0.0, 2.0], [1.0, 3.0], [0.0, 4.0], [1.0, 5.0]]), shards=2).tolist()
  [0.0, 1.0, 3.0, 4.0]
  """
  shards = checks.integer('join_tables: shards', shards)

  def join(path, x):
    if len(x) % shards:
      raise ValueError(
        f'join_tables: leaf {leaves.leaf_name(path)!r} must have a row for each of {shards} '
        f'devices per group, got {len(x)}'
      )
    if not jnp.issubdtype(x.dtype, jnp.inexact):
      return x[0]
    if _is_table(path, x[0], tables):
      by_group = x.reshape(-1, shards, *x.shape[1:]).swapaxes(1, 2)
      x = by_group.reshape(len(by_group), -1, *x.shape[2:])
    return jnp.mean(leaves.at_least_float32(x), axis=0).astype(x.dtype)

  return jax.tree.map_with_path(join, rows)


def _is_table(path: Sequence[Any], x: jax.Array, tables: str) -> bool:
  """Whether a leaf has one entry per row of a table."""
  is_named = leaves.is_named(path, tables)
  return is_named and x.ndim > 0 and leaves.is_communicated(x)


def group_sizes(
  tables: PyTree, *, devices: int, memory: float, groups: int = 4
) -> dict[str, int]:
  """Chooses how many groups of devices hold a copy of the tables each.

  With M groups of T devices together, a device holds `S M / T` of S bytes:
  `S (M - 1) / T` more than if all devices shared one copy. Lookups then stay
  inside smaller groups. In the paper M = 4 was the fastest, and 8 slower.

  Args:
    tables: the shapes of the tables together with the state of their optimizer.
    devices: T.
    memory: the bytes per device for them.
    groups: the largest M.

  Returns:
    The axes `{'group': M, 'shard': T / M}`, as `runtime.make_mesh(**sizes)` and
    `runtime.emulate(sizes)` take them. M is the largest divisor of T that fits.

  Raises:
    ValueError: tables that all devices together cannot hold.

  >>> tables = jax.ShapeDtypeStruct((1_000_000, 64), 'float32')  # 256 MB
  >>> group_sizes(tables, devices=8, memory=70e6)
  {'group': 2, 'shard': 4}
  >>> group_sizes(tables, devices=8, memory=20e6)
  Traceback (most recent call last):
  ValueError: group_sizes: tables must have at most 1.6e+08 bytes, the memory of 8 devices, got
    2.56e+08
  """
  devices = checks.integer('group_sizes: devices', devices)
  groups = checks.integer('group_sizes: groups', groups)
  memory = checks.number('group_sizes: memory', memory, above=0)
  nbytes = ledger.payload_bytes(tables)
  most = math.floor(memory * devices / nbytes) if nbytes else groups
  if most < 1:
    raise ValueError(
      f'group_sizes: tables must have at most {memory * devices:.3g} bytes, the memory of '
      f'{devices} devices, got {nbytes:.3g}'
    )
  count = max(m for m in range(1, min(groups, most) + 1) if devices % m == 0)
  return {'group': count, 'shard': devices // count}


def needed_capacity(ids: np.ndarray, *, shards: int) -> int:
  """Returns the capacity of `look_up` that some batches of ids need.

  Take it from many batches of the data, and add a reserve.

  Args:
    ids: the ids that single devices look up in a table, [batches, ...].
    shards: L, the number of devices of a group.

  >>> needed_capacity(np.array([[0, 2, 2, 4, 6], [0, 1, 2, 3, 4]]), shards=2)
  4
  """
  most = 1
  for batch in np.asarray(ids):
    distinct = np.unique(batch[batch >= 0])
    most = max(most, np.bincount(distinct % shards, minlength=1).max())
  return int(most)

"""Runs the functions of a task on workers that shard their models and share arrays."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

import jax
from jax.sharding import NamedSharding, PartitionSpec

from jax_dsgd import runtime
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.trainer.tasks.task import Batch


def over_shards(batch: Batch, workers: runtime.Workers) -> Batch:
  """Spreads each worker's examples over its devices, which also share its model."""
  if workers.mesh is None or 'model' not in workers.mesh.axis_names:
    return batch
  sharding = NamedSharding(
    workers.mesh, PartitionSpec(workers.axis_name, 'model')
  )
  return jax.lax.with_sharding_constraint(batch, sharding)


def spmd(
  workers: runtime.Workers,
  function: Callable[..., Any],
  shared: PyTree,
  *,
  at_once: int | None = None,
) -> Callable[..., Any]:
  """Like `Workers.spmd`, for `function(shared, *row)`. Emulated workers keep one copy."""
  if workers.mesh is None or shared is None:
    return workers.spmd(functools.partial(function, shared), at_once=at_once)
  # In a closure, arrays would keep the mesh of the program outside.
  return lambda *rows: workers.run(
    lambda row, x: function(x, *row), (rows,), (shared,)
  )

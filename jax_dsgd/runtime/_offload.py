"""Which part of a state is kept in host memory."""

from __future__ import annotations

import math
from typing import Any

import jax
import jax.core

from jax_dsgd._internal import leaves
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.runtime import _shards
from jax_dsgd.runtime._axis import WorkerAxis
from jax_dsgd.runtime._round import has_rounds

# Entries per worker. Smaller leaves are not worth a transfer.
_SMALLEST = 1024


def init(workers: WorkerAxis, init_fn: Any, params: PyTree) -> PyTree:
  """Returns the offloaded result of a jitted `init_fn`, for rows or their shapes."""
  if workers.mesh is None:
    raise ValueError(
      'offload must be False for emulated workers, got True: use a mesh'
    )
  if any(isinstance(x, jax.core.Tracer) for x in jax.tree.leaves(params)):
    raise ValueError('offload must be False inside jax.jit, got True')
  if not _shards.is_described(params):
    return _to_host(init_fn(params))
  # The memory is part of a sharding, and the compiler chooses some of these.
  compiled = init_fn.lower(params).compile()
  return _to_host(
    _shards.describe(compiled.out_info, compiled.output_shardings)
  )


def _to_host(state: PyTree) -> PyTree:
  """Moves what local steps read only at synchronizations."""

  def has_anchor(node):
    return has_rounds(node) and bool(jax.tree.leaves(node.anchor))

  def has_resident(node):
    return hasattr(type(node), 'resident')

  def move(x):
    if has_resident(x):  # It names the fields that every step reads.
      others = {k: y for k, y in x._asdict().items() if k not in x.resident}
      return x._replace(**jax.tree.map(move, others))
    if not leaves.is_communicated(x) or math.prod(x.shape[1:]) < _SMALLEST:
      return x
    sharding = x.sharding.with_memory_kind('pinned_host')
    if isinstance(x, jax.ShapeDtypeStruct):
      return x.update(sharding=sharding)
    return jax.device_put(x, sharding)

  def offload(node):
    shared = {x: getattr(node, x) for x in ('anchor', 'pending', 'outer')}
    return node._replace(**jax.tree.map(move, shared, is_leaf=has_resident))

  if not any(map(has_anchor, jax.tree.leaves(state, is_leaf=has_anchor))):
    raise ValueError(
      'offload needs a method with the anchor of local_steps, such as diloco, got none'
    )
  return leaves.map_nodes(offload, state, has_anchor)

"""Averaging with neighbors: `x_i <- sum_j W[i, j] x_j` for the mixing matrix W of a topology."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import optax

from jax_dsgd import topologies
from jax_dsgd._internal import leaves, shards
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.collectives._axes import uniform, vary, worker_count, worker_entry
from jax_dsgd.collectives._reductions import all_to_all, permute


def mix(
  own: PyTree,
  payload: PyTree,
  decode: Callable[[Any], PyTree],
  topology: topologies.Topology,
  *,
  time: jax.Array | int,
  axis_name: str,
  relative: bool = False,
) -> PyTree:
  """Runs one round of a topology: `sum_j W[i, j] x_j` on worker i. Only payloads are sent.

  Args:
    own: what this worker's payload decodes to.
    payload: the arrays to send, in one permute per word size for each
      permutation of the round.
    decode: from a payload to a tree like `own`.
    topology: who sends to whom, with which weight.
    time: the round, an integer that is equal on all workers.
    axis_name: the workers' axis.
    relative: whether to return `sum_j W[i, j] (x_j - x_i)` instead, for a W
      whose rows sum to 1. Its rounding error is relative to the differences
      between workers, not to x: the mean over workers stays in long runs.

  Returns:
    The mixed tree, accumulated in float32 or wider.
  """
  require_size(topology, axis_name)

  def run_round(round_):
    own_weight = worker_entry(round_.self_weights, axis_name)
    wide_own = leaves.at_least_float32(own)
    if relative:
      mixed = jax.tree.map(jnp.zeros_like, wide_own)
    else:
      mixed = jax.tree.map(lambda x: own_weight * x, wide_own)
    for destinations, weights in zip(
      round_.destinations, round_.weights, strict=True
    ):
      received = decode(permute(payload, destinations.tolist(), axis_name))
      if relative:
        received = jax.tree.map(jnp.subtract, received, wide_own)
      weight = worker_entry(weights, axis_name)
      received = leaves.at_least_float32(received)
      mixed = optax.tree.add_scale(mixed, weight, received)
    return vary(mixed, axis_name)

  if topology.period == 1:
    return run_round(topology.rounds[0])
  branches = [
    lambda round_=round_: run_round(round_) for round_ in topology.rounds
  ]
  return jax.lax.switch(uniform(time % topology.period, axis_name), branches)


@shards.part_of_exchange
def mix_by_matrix(tree: PyTree, matrix: jax.Array, axis_name: str) -> PyTree:
  """Computes `sum_j matrix[i, j] x_j` on worker i, for a matrix that may change at every step.

  Each worker mixes one piece of all workers' trees. That takes two all-to-alls
  per word size, and the memory and bytes of an all-reduce, however dense the
  matrix is.

  Args:
    tree: this worker's values.
    matrix: [workers, workers], equal on all workers.
    axis_name: the workers' axis.
  """
  workers = worker_count(axis_name)
  pieces = jax.tree.map(
    lambda x: leaves.to_rows(x, workers), leaves.at_least_float32(tree)
  )

  def multiply(rows):
    return jnp.dot(matrix.astype(rows.dtype), rows, precision='highest')

  mixed = jax.tree.map(multiply, all_to_all(pieces, axis_name))
  return jax.tree.map(leaves.from_rows, all_to_all(mixed, axis_name), tree)


def require_size(topology: topologies.Topology, axis_name: str) -> None:
  """Refuses a topology of another size than the workers' axis.

  Raises:
    ValueError: naming both numbers.
  """
  workers = worker_count(axis_name)
  if topology.size != workers:
    raise ValueError(
      f'topology {topology.name!r} must have {workers} workers, as axis {axis_name!r} has, '
      f'got {topology.size}'
    )

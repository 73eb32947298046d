"""Mixes with fixed neighbors, in messages that also carry a few other numbers."""

from __future__ import annotations

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jax_dsgd import collectives, compressors, ledger, topologies
from jax_dsgd._internal import leaves
from jax_dsgd.exchange import _riders
from jax_dsgd.exchange._channels import (
  Channel,
  Delivery,
  warn_of_many_neighbors,
)
from jax_dsgd.exchange._stacks import stack_equal


def neighbor_channel(
  topology: topologies.Topology,
  compressor: compressors.CompressorOrPolicy,
  *,
  axis_name: str,
) -> Channel:
  """R = a relative `mixing_channel`, for a topology that does not change, with headers.

  It sends a pair `(headers, tree)`. The headers are a list with a small tree for each
  permutation of the topology. They share its message with the payloads, so they cost no
  further latency. They arrive unchanged, and the caller counts their bytes.
  """
  (round_,) = topology.rounds

  def send(pair, state, key, time):
    headers, tree = pair
    worker = collectives.worker_index(axis_name)
    coder = compressors.for_tree(compressor, tree, key, worker=worker)
    coder, stacks = stack_equal(coder, tree, vectors=False)
    payloads = coder.encode(stacks)
    own = coder.decode(payloads)

    # sum_j W[i, j] (C(x_j) - C(x_i))
    mixed = leaves.zeros(own)
    arrived = []
    for i, destinations in enumerate(round_.destinations):
      header, other = _riders.permute(
        (headers[i], payloads), destinations, axis_name
      )
      arrived.append(header)
      difference = jax.tree.map(jnp.subtract, coder.decode(other), own)
      weight = collectives.worker_entry(round_.weights[i], axis_name)
      mixed = optax.tree.add_scale(mixed, weight, difference)

    warn_of_many_neighbors(tree, payloads, topology.message_counts)
    return Delivery(
      own=(headers, own),
      received=collectives.vary((arrived, mixed), axis_name),
      state=state,
      nbytes=ledger.payload_bytes(payloads)
      * topology.message_counts.astype(np.int64),
      index=(0 * time, worker),
    )

  return Channel(lambda like: (), send)

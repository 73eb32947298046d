"""The exchange of `gossip`: CHOCO, with one message to each neighbor."""

from __future__ import annotations

import functools
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jax_dsgd import (
  collectives,
  compressors,
  exchange,
  ledger,
  memories,
  topologies,
)
from jax_dsgd._internal import leaves
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.transforms._gossip.mix import mix_through, require_row_stochastic
from jax_dsgd.transforms._methods import exchanges, own_compressors, signs
from jax_dsgd.transforms._methods.recipe import Recipe


def mix_with_neighbors(
  axis_name: str,
  recipe: Recipe,
  compressor: compressors.Compressor | None,
  topology: exchanges.Graph | None,
  non_iid: bool,
) -> optax.GradientTransformationExtraArgs:
  """Runs CHOCO gossip, on a graph of as many workers as the axis has.

  The keyword `header` of its `update` travels to one neighbor. The header that arrives takes the
  place of the channel's state, unless no permutation of the graph moves all workers.
  """
  compressor = own_compressors.checked_compressor('gossip', compressor)
  if topology is None:
    topology = functools.partial(exchanges.default_topology, recipe=recipe)
  elif not callable(topology):
    _require_undirected(topology)

  def graph():
    workers = collectives.worker_count(axis_name)
    chosen = (
      _require_undirected(topology(workers)) if callable(topology) else topology
    )
    if chosen.size != workers:
      raise ValueError(
        f'gossip: topology must have {workers} workers, got {chosen.size}'
      )
    return chosen

  def send(labels, flat_traits, pair, *args):
    through = functools.partial(
      exchange.neighbor_channel, graph(), axis_name=axis_name
    )
    if compressor is not None:
      return through(compressor).send(pair, *args)
    headers, tree = pair
    # The leaves keep their paths in the pair, by which their shardings are found.
    pools = exchanges.sorted_by_label((None, tree), labels, flat_traits)
    channel = through(lambda name, like: signs.pooled_signs(pools.sizes[name]))
    sent = channel.send((headers, pools.message), *args)
    return sent.map(lambda pair: (pair[0], pools.restore(pair[1])[1]))

  def consensus_rate(flat_traits):
    # Normalized steps bear the full weights, but those amplify the noise of signs.
    if compressor is None:
      is_worth_it = non_iid or any(x.is_any_muon for x in flat_traits)
    else:
      is_worth_it = non_iid or compressor.name == compressors.identity().name
    if not flat_traits or (
      is_worth_it and not any(x.is_linear for x in flat_traits)
    ):
      return 1.0
    overshoots = np.linalg.eigvalsh(graph().matrix())[0] < -1e-6
    return recipe.consensus_rate if overshoots else 1.0

  def mix(memory: memories.Memory, traits: PyTree = None) -> Any:
    flat_traits = jax.tree.leaves(traits)
    # Normalized steps and others differ in size, so they share no block. Both need the rotation:
    # where few entries of a block move, plain signs lag, and the models never come to rest.
    labels = [f'{exchanges.ROTATED} {x.is_linear}' for x in flat_traits]
    return mix_through(
      exchanges.per_device_channel(
        functools.partial(send, labels, flat_traits), axis_name
      ),
      memory,
      axis_name=axis_name,
      consensus_rate=consensus_rate(flat_traits),
      seed=None,
      name='gossip',
    )

  def update(updates, owned, params, traits, header=None, **extra):
    # Workers start from equal parameters, so these need not be sent.
    state = owned.exchange
    # The count does not tell the start, since `optax.tree.set` changes it with the optimizer's.
    is_first = (owned.row_owner == 0) & ~state.bytes_sent.any()
    reference = jax.tree.map(
      lambda x, h: jnp.where(is_first & (h == 0), x, h),
      leaves.at_least_float32(leaves.communicated(params)),
      state.memory.reference,
    )
    state = state._replace(memory=state.memory._replace(reference=reference))

    (round_,) = graph().rounds
    owner = owned.row_owner.astype(jnp.uint16)
    memory = _with_headers(round_.destinations, owner, header, axis_name)
    updates, state = mix(memory, traits).update(updates, state, params, **extra)
    memory, arrived = state.memory
    meter = ledger.add(
      state.bytes_sent, owner.nbytes * len(round_.destinations)
    )
    return updates, state._replace(
      memory=memory, channel=arrived, bytes_sent=meter
    )

  return exchanges.with_row_owner(
    mix(memories.reference()).init, update, axis_name
  )


def _with_headers(
  destinations: np.ndarray, owner: jax.Array, header: PyTree, axis_name: str
) -> memories.Memory:
  """Returns CHOCO's memory for one step. Its messages also carry the row's owner, and a header.

  If a neighbor's row has the same owner, one is a copy of the other. Both then restart their
  differences to the neighbors' references, since these no longer sum to zero.
  """
  choco = memories.reference()
  workers = np.arange(destinations.shape[1])
  moves = destinations != workers
  # On a ring, the header goes to the previous worker, as in the other methods.
  distances = np.abs(destinations - np.roll(workers, 1)).sum(1)
  carrier = min(
    np.flatnonzero(moves.all(1)), key=distances.__getitem__, default=None
  )

  def prepare(state, x):
    message, state = choco.prepare(state, x)
    headers = [
      (owner, header if i == carrier else None) for i in range(len(moves))
    ]
    return (headers, message), state

  def record(state, sent, reduced, lost):
    arrived, mixed = reduced
    is_copy = False
    for (other, _), is_neighbor in zip(arrived, moves, strict=True):
      is_neighbor = collectives.worker_entry(is_neighbor, axis_name)
      is_copy |= (is_neighbor != 0) & (other > 0) & (other == owner)
    restarted = jax.tree.map(lambda x: jnp.where(is_copy, 0, x), state.received)
    own, received, state = choco.record(
      state._replace(received=restarted), sent[1], mixed, lost[1]
    )
    return (
      own,
      received,
      (state, None if carrier is None else arrived[carrier][1]),
    )

  return choco._replace(prepare=prepare, record=record)


def _require_undirected(topology: topologies.Topology) -> topologies.Topology:
  """Refuses a graph on which CHOCO diverges where the references lag, or loses the mean."""
  require_row_stochastic('gossip', topology)
  if topology.period > 1 or not topology.symmetric:
    raise ValueError(
      'gossip: topology must be undirected and must not change over time, as a ring or a '
      f'torus, got {topology.name!r}; algorithms has methods for other graphs'
    )
  return topology

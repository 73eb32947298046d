"""The recurrence and the parts of `gossip`: CHOCO, with one message to each neighbor.

The factor c = 3/4 removes the negative eigenvalues of a ring's mixing matrix, which amplify the
noise of signs and the oscillations of a momentum. The gain warms up over 32 steps, and falls to as
little as its square root where a step would exceed 1 % of the weights.
"""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from scipy.sparse import csgraph

from jax_dsgd import (
  collectives,
  compressors,
  exchange,
  ledger,
  memories,
  topologies,
)
from jax_dsgd._internal import buffers, leaves, tags
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd._internal.optimizers.introspection import add_decay
from jax_dsgd.transforms._base.arguments import require_params
from jax_dsgd.transforms._gossip.mix import mix_through, require_row_stochastic
from jax_dsgd.transforms._methods import (
  exchanges,
  own_compressors,
  signs,
  states,
)
from jax_dsgd.transforms._methods.every_step import exchange_now
from jax_dsgd.transforms._methods.local_step import local_step
from jax_dsgd.transforms._methods.method import Method, Taken
from jax_dsgd.transforms._methods.optimizer_traits import trained_leaves
from jax_dsgd.transforms._methods.recipe import DEFAULT, Recipe
from jax_dsgd.transforms._methods.states import Working

# A graph, or a function from the number of workers to one
Graph = topologies.Topology | Callable[[int], topologies.Topology]


@dataclasses.dataclass(frozen=True, kw_only=True)
class Gossip(Method):
  """A method in which each worker hears only from its neighbors."""

  graph: Callable[[], topologies.Topology]
  has_own_models = True

  @property
  def senders(self) -> int:
    if self.workers == 1:
      return 1
    return min(len(self.graph().rounds[0].destinations) + 1, self.workers)

  @property
  def hops(self) -> int:
    return int(csgraph.shortest_path(self.graph().matrix() > 0).max())

  def is_sending(self, active: Any) -> Any:
    return True  # A worker without a step still mixes its model.

  def gains(self, taken: Taken, working: Working) -> tuple[PyTree, Any]:
    warmup = jnp.minimum(working.count / self.recipe.gossip_warmup, 1)
    gain = working.gain._replace(
      disagreement=working.gain.disagreement * warmup
    )
    working = working._replace(gain=gain)
    gains, sample = super().gains(taken, working)
    # The scales of signs are all 1, so the header saves their bytes.
    levels = sample and {'levels': sample.payload['levels']}
    return gains, sample and sample._replace(payload=levels)


def with_neighbors(method: Gossip) -> optax.GradientTransformationExtraArgs:
  """Returns the transform of x_i <- mix(x_i + g u_i) + d_i, where each worker keeps its decay."""

  def update(updates, working, params, extra):
    require_params('gossip', params)
    tags.tag_own_models()
    local, working = local_step(method, updates, working, params, extra)
    if method.workers > 1:
      _require_float32(trained_leaves(params, local.traced.traits))
    mixed, working = exchange_now(
      method, local, local.steps, working, params, extra
    )
    updates = add_decay(mixed, local.plain.decay)
    updates = leaves.merge(updates, local.plain.updates)
    return tags.tag_final_updates(updates), working

  return method.transform(method.init, update, states.EVERY_STEP)


def _require_float32(params: PyTree) -> None:
  for x in jax.tree.leaves(params):
    if x.dtype.itemsize <= 2:
      raise ValueError(
        f'gossip: parameters must be float32, got {x.dtype}, in which unused rows would drift; '
        'pass float32 master weights, or use error_feedback or local_steps'
      )


@functools.cache
def default_topology(
  workers: int, recipe: Recipe = DEFAULT
) -> topologies.Topology:
  """Returns an undirected graph of low degree that mixes at every size: a ring or an expander.

  >>> default_topology(32).matrix()[3].nonzero()[0].tolist()
  [3, 7, 17, 23, 29]
  """
  if workers <= recipe.largest_ring:
    return topologies.ring(workers)
  # Rebuilt from its matrix, the graph needs four permutations instead of five.
  degree = recipe.expander_degree
  matrix = topologies.random_regular(workers, degree, seed=0).matrix()
  return topologies.from_matrix(matrix, name='expander')


def mix_with_neighbors(
  axis_name: str,
  recipe: Recipe,
  compressor: compressors.Compressor | None,
  topology: Graph | None,
) -> tuple[exchanges.Exchange, Callable[[], Any]]:
  """Returns CHOCO gossip on a graph of the axis's workers, and a function for that graph.

  The signs of a message travel to one neighbor, if some permutation of the graph moves all workers.
  """
  compressor = own_compressors.checked_compressor('gossip', compressor)
  if topology is None:
    topology = functools.partial(default_topology, recipe=recipe)
  elif not callable(topology):
    _checked_graph(topology)

  def graph():
    workers = collectives.worker_count(axis_name)
    chosen = (
      _checked_graph(topology(workers)) if callable(topology) else topology
    )
    if chosen.size != workers:
      raise ValueError(
        f'gossip: topology must have {workers} workers, got {chosen.size}'
      )
    return chosen

  def send(labels, traits, pair, *args):
    through = functools.partial(
      exchange.neighbor_channel, graph(), axis_name=axis_name
    )
    if compressor is not None:
      return through(compressor).send(pair, *args)
    headers, tree = pair
    # A NaN stays in this worker's model. In a pool, it would reach other leaves.
    tree = jax.tree.map(
      lambda x: jnp.where(jnp.isfinite(x), x, buffers.ZERO), tree
    )
    # The leaves keep their paths in the pair, by which their shardings are found.
    pools = exchanges.sorted_by_label((None, tree), labels, traits)
    channel = through(lambda name, like: signs.pooled_signs(pools.sizes[name]))
    sent = channel.send((headers, pools.message), *args)
    return sent.map(lambda pair: (pair[0], pools.restore(pair[1])[1]))

  def consensus_rate(traits):
    # Normalized steps take c = 1 without compression, or with Muon's signs.
    if compressor is None:
      mixes_fully = any(x.is_any_muon for x in traits)
    else:
      mixes_fully = compressor.name == compressors.identity().name
    if not traits or (mixes_fully and not any(x.is_linear for x in traits)):
      return 1.0
    overshoots = np.linalg.eigvalsh(graph().matrix())[0] < -1e-6
    return recipe.consensus_rate if overshoots else 1.0

  def mix(memory: memories.Memory, traits: PyTree = None) -> Any:
    traits = jax.tree.leaves(traits)
    # Normalized steps and others differ in size, so they share no block. Both need the rotation:
    # where few entries of a block move, plain signs lag, and the models never come to rest.
    labels = [f'{exchanges.ROTATED} {x.is_linear}' for x in traits]
    return mix_through(
      exchanges.per_device_channel(
        functools.partial(send, labels, traits), axis_name
      ),
      memory,
      axis_name=axis_name,
      consensus_rate=consensus_rate(traits),
      seed=None,
      name='gossip',
    )

  def run(message, working):
    # Workers start from equal parameters, which become the references without being sent.
    is_first, params = working.is_first_exchange, message.params
    reference = jax.tree.map(
      lambda x, h: jnp.where(is_first & (h == buffers.ZERO), x, h),
      leaves.at_least_float32(params),
      working.memory.reference,
    )
    memory = working.memory._replace(reference=reference)
    old = working._replace(memory=memory).exchange_state(message.rider)

    (round_,) = graph().rounds
    owner = working.owner.astype(jnp.uint16)
    header = message.signs and message.signs.payload
    memory = _with_headers(round_.destinations, owner, header, axis_name)
    mixed, new = mix(memory, message.traits).update(message.tree, old, params)
    memory, header = new.memory
    meter = ledger.add(new.bytes_sent, owner.nbytes * len(round_.destinations))
    new = new._replace(memory=memory, bytes_sent=meter)
    return exchanges.Received(message.tree, mixed, new, header)

  def stand_in(tree, axis_name):
    return optax.tree.add_scale(tree, 0, collectives.mean(tree, axis_name))

  return exchanges.Exchange(
    mix(memories.reference()).init, run, stand_in
  ), graph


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
    restarted = jax.tree.map(
      lambda x: jnp.where(is_copy, buffers.ZERO, x), state.received
    )
    own, received, state = choco.record(
      state._replace(received=restarted), sent[1], mixed, lost[1]
    )
    header = None if carrier is None else arrived[carrier][1]
    return own, received, (state, header)

  return choco._replace(prepare=prepare, record=record)


def _checked_graph(topology: topologies.Topology) -> topologies.Topology:
  """Returns an undirected, constant graph. On others CHOCO diverges, or loses the mean."""
  require_row_stochastic('gossip', topology)
  if topology.period > 1 or not topology.symmetric:
    raise ValueError(
      'gossip: topology must be undirected and must not change over time, as a ring or a '
      f'torus, got {topology.name!r}; algorithms has methods for other graphs'
    )
  return topology

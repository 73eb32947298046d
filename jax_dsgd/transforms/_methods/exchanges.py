"""The exchanges of the five methods.

Their states are plain arrays that do not depend on the number of workers, so `init`
may run outside of the workers' axis. A single worker exchanges nothing.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from jax_dsgd import (
  collectives,
  compressors,
  exchange,
  ledger,
  memories,
  topologies,
)
from jax_dsgd._internal import costs, leaves
from jax_dsgd.transforms._base.arguments import require_params
from jax_dsgd.transforms._gossip.mix import mix_through
from jax_dsgd.transforms._mean.compressed import mean_through
from jax_dsgd.transforms._mean.vote import abstention, ballot_channel

Transform = optax.GradientTransformationExtraArgs
Send = Callable[..., exchange.Delivery]  # see `exchange.Channel`

_SPARSE_FROM = 4096  # entries of a leaf
_LARGEST_RING = 8  # workers
_ABSTAIN_BELOW = 0.1  # of the root mean square of a leaf's step


def _whole_magnitude(x: jax.Array) -> jax.Array:
  """Returns the scale with which signs pass a Gaussian vector whole, and not 64 % of it."""
  return jnp.pi / 2 * compressors.mean_magnitude(x)


_SIGNS = compressors.scaled_sign()
_WHOLE_SIGNS = compressors.scaled_sign(magnitude=_whole_magnitude)
_SLOW_RESIDUAL = memories.residual(release=0.3)
_FOUR_BITS = compressors.scaled_blocks(4)


class OwnedState(NamedTuple):
  """The state of an exchange, and the worker that it belongs to."""

  row_owner: jax.Array  # that worker's index + 1; 0 before the first step
  exchange: Any  # an `exchange.ExchangeState`

  coupled = ('row_owner',)  # See `membership`


def mean_of_signs(axis_name: str) -> Transform:
  """Averages in two phases of one bit per entry, with error feedback.

  These signs delay nothing, so the residual holds only noise. It is released in parts.
  """
  channel = exchange.pool_small_leaves(
    exchange.two_phase_residual_channel(_WHOLE_SIGNS, axis_name=axis_name),
    axis_name=axis_name,
  )
  return _mean(channel.send, _SLOW_RESIDUAL, axis_name)


def mean_of_largest(fraction: float, axis_name: str) -> Transform:
  """Averages the largest entries with error feedback, or all in 4 bits if that sends less."""
  sparse = compressors.then(compressors.block_top_k(fraction), _FOUR_BITS)

  def compressor(name, like):
    return sparse if like.size >= _SPARSE_FROM else _SIGNS

  gathered = exchange.mean_channel(compressor, axis_name=axis_name)
  dense = exchange.pool_small_leaves(
    exchange.two_phase_residual_channel(_FOUR_BITS, axis_name=axis_name),
    axis_name=axis_name,
  )

  def send(tree, state, key, time):
    workers = collectives.worker_count(axis_name)

    def link_bytes(kind, compressor):
      def encode(tree):
        return compressors.for_tree(compressor, tree, key).encode(tree)

      nbytes = ledger.payload_bytes(jax.eval_shape(encode, tree))
      return costs.link_bytes(kind, nbytes, workers)

    # Two phases put as much on a link as an all-reduce.
    if link_bytes('all-gather', compressor) > link_bytes(
      'all-reduce', _FOUR_BITS
    ):
      return dense.send(tree, state, key, time)
    return (gathered.send_with_error or gathered.send)(tree, state, key, time)

  return _mean(send, memories.residual(), axis_name)


def sized_vote(axis_name: str) -> Transform:
  """Steps by the majority's sign, with the root mean square of the workers' steps in each leaf."""

  def send(tree, state, key, time):
    steps, structure = jax.tree.flatten(leaves.at_least_float32(tree))
    if not steps:
      return exchange.Delivery(tree, tree, state, nbytes=0)
    own_squares = jnp.stack([jnp.mean(x**2) for x in steps])
    squares = collectives.mean(own_squares, axis_name)

    # A worker abstains on tiny steps, such as what a momentum leaves of an old gradient.
    blank = abstention(time, collectives.worker_index(axis_name))
    votes = [
      jnp.where(x**2 > _ABSTAIN_BELOW**2 * own_squares[i], jnp.sign(x), blank)
      for i, x in enumerate(steps)
    ]
    sent = _even_ballot(time, axis_name).send(votes, state, key, time)

    def sized(i, result):
      signs = jnp.sign(result)
      share = jnp.maximum(jnp.mean(signs**2), 1 / signs.size)
      return signs * jnp.sqrt(squares[i] / share)

    workers = collectives.worker_count(axis_name)
    received = [sized(i, x) for i, x in enumerate(sent.received)]
    return exchange.Delivery(
      own=tree,
      received=structure.unflatten(received),
      state=state,
      nbytes=sent.nbytes + own_squares.nbytes,
      on_link=(sent.on_link or 0)
      + costs.link_bytes('all-reduce', own_squares.nbytes, workers),
    )

  return _mean(send, memories.none(), axis_name)


def _even_ballot(time: jax.Array, axis_name: str) -> exchange.Channel:
  """Returns a vote in which abstentions cancel: an odd worker gets a partner that abstains."""
  workers = collectives.worker_count(axis_name)

  def add_partner(state, means):
    partner = abstention(time, workers)
    return jax.tree.map(
      lambda x: jnp.round(workers * x) + partner, means
    ), state

  server = memories.none()
  if workers % 2:
    server = server._replace(prepare=add_partner)
  ballot = ballot_channel(axis_name, server)
  return exchange.pool_small_leaves(ballot, axis_name=axis_name)


@functools.cache
def topology_of(workers: int) -> topologies.Topology:
  """Returns an undirected graph of low degree that mixes at every size.

  Up to eight workers it is a ring, which needs about W^2 / 13 steps to shrink a disagreement
  by a factor of e. Beyond that it is an expander of degree 4, which needs at most 9.
  A directed graph would mix with two neighbors, but its complex eigenvalues make CHOCO
  diverge where the references lag.

  >>> topology_of(32).matrix()[3].nonzero()[0].tolist()
  [3, 7, 17, 23, 29]
  """
  if workers <= _LARGEST_RING:
    return topologies.ring(workers)
  # From the matrix it takes four permutations, and from the edges five.
  matrix = topologies.random_regular(workers, 4, seed=0).matrix()
  return topologies.from_matrix(matrix, name='expander')


def mix_with_neighbors(
  axis_name: str, compressor: compressors.Compressor = _SIGNS
) -> Transform:
  """Runs CHOCO gossip, on a graph of as many workers as the axis has."""

  def send(tree, state, key, time):
    topology = topology_of(collectives.worker_count(axis_name))
    channel = exchange.mixing_channel(
      topology, compressor, axis_name=axis_name, relative=True
    )
    return channel.send(tree, state, key, time)

  mix = mix_through(
    _channel(send, axis_name),
    memories.reference(),
    axis_name=axis_name,
    seed=None,
    name='gossip',
  )

  # Workers start from equal parameters, so these need not be sent.
  def update(updates, state, params=None, **extra):
    require_params('gossip', params)
    reference = leaves.select(
      state.count == 0,
      leaves.at_least_float32(leaves.communicated(params)),
      state.memory.reference,
    )
    state = state._replace(memory=state.memory._replace(reference=reference))
    return mix.update(updates, state, params, **extra)

  return _owned(Transform(mix.init, update), _restart_differences, axis_name)


def _channel(send: Send, axis_name: str) -> exchange.Channel:
  """Returns a channel without state, in which each device of a worker sends its own shard."""
  channel = exchange.Channel(lambda like: (), send)
  return exchange.from_each_device(channel, axis_name=axis_name)


def _mean(send: Send, memory: memories.Memory, axis_name: str) -> Transform:
  channel = _channel(send, axis_name)
  mean = mean_through(channel, memory, axis_name=axis_name, seed=None)
  return _owned(mean, _restart_residual, axis_name)


def _owned(
  tx: Transform,
  repair: Callable[[OwnedState, str], exchange.ExchangeState],
  axis_name: str,
) -> Transform:
  """Records in a state which worker holds it, and repairs a copy on another worker."""

  def init(params):
    nobody = collectives.vary_like_any(jnp.zeros((), jnp.int32), params)
    return OwnedState(row_owner=nobody, exchange=tx.init(params))

  def update(updates, state, params=None, **extra):
    if collectives.worker_count(axis_name) == 1:
      return updates, state
    updates, repaired = tx.update(
      updates, repair(state, axis_name), params, **extra
    )
    owner = collectives.worker_index(axis_name) + 1
    owner = collectives.vary_like(owner, state.row_owner)
    return updates, OwnedState(row_owner=owner, exchange=repaired)

  return Transform(init, update)


def _restart_residual(
  state: OwnedState, axis_name: str
) -> exchange.ExchangeState:
  """Sets the residual of another worker to zero, as for a joiner."""
  owner = state.row_owner
  is_copy = (owner > 0) & (owner != collectives.worker_index(axis_name) + 1)
  memory = jax.tree.map(
    lambda x: jnp.where(is_copy, 0, x), state.exchange.memory
  )
  return state.exchange._replace(memory=memory)


def _restart_differences(
  state: OwnedState, axis_name: str
) -> exchange.ExchangeState:
  """Sets the differences to the neighbors' references to zero, where these are copies.

  The worker whose row was copied must restart too, and only its neighbors can tell it.
  """
  (round_,) = topology_of(collectives.worker_count(axis_name)).rounds
  worker = collectives.worker_index(axis_name)
  is_copy = False
  for destinations in round_.destinations:
    other = collectives.permute(state.row_owner, destinations, axis_name)
    is_neighbor = jnp.asarray(destinations)[worker] != worker
    is_copy |= is_neighbor & (other > 0) & (other == state.row_owner)
  nbytes = 4 * len(round_.destinations)
  memory = state.exchange.memory
  received = jax.tree.map(lambda x: jnp.where(is_copy, 0, x), memory.received)
  return state.exchange._replace(
    memory=memory._replace(received=received),
    bytes_sent=ledger.add(state.exchange.bytes_sent, nbytes),
  )

"""The exchanges of the five methods.

Their states are plain arrays that do not depend on the number of workers, so `init`
may run outside of the workers' axis. A single worker exchanges nothing.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jax_dsgd import (
  collectives,
  compressors,
  exchange,
  memories,
  topologies,
)
from jax_dsgd._internal import costs, devices, leaves
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd._internal.optimizers.introspection import LeafTraits
from jax_dsgd.transforms._mean.compressed import mean_through
from jax_dsgd.transforms._methods import codes, own_compressors, signs
from jax_dsgd.transforms._methods.recipe import DEFAULT, Recipe

Transform = optax.GradientTransformationExtraArgs
Send = Callable[..., exchange.Delivery]  # see `exchange.Channel`
# A graph, or a function from the number of workers to one
Graph = topologies.Topology | Callable[[int], topologies.Topology]

# The labels of leaves that are sent as they are, and of those that are pooled and rotated
PLAIN, ROTATED = 'plain', 'rotated'


class OwnedState(NamedTuple):
  """The state of an exchange, and the worker that it belongs to."""

  row_owner: jax.Array  # that worker's index + 1; 0 before the first step
  exchange: Any  # an `exchange.ExchangeState`

  coupled = ('row_owner',)  # See `membership`


class Route(NamedTuple):
  """How a leaf is sent."""

  label: str  # the key of its compressor
  lead: float = 0.0  # the steps by which it is sent ahead


# From the leaves and their guesses to how the message travels, and each leaf's route
Plan = Callable[
  [list[jax.Array], list[LeafTraits | None]], tuple[Any, list[Route]]
]


def mean_of_signs(
  name: str,
  axis_name: str,
  recipe: Recipe,
  compressor: compressors.Compressor | None,
) -> Transform:
  """Averages in two phases, by default of one bit per entry, with error feedback."""
  compressor = own_compressors.checked_compressor(name, compressor)
  plain = codes.signs(recipe.sign_scale, recipe.sign_block)
  send = two_phase_sender(compressor or plain, axis_name)

  def plan(steps, traits):
    if compressor is not None and name == 'error_feedback':
      own_compressors.warn_of_lag(name, compressor, traits)
    is_rotated = [compressor is None and x and x.is_linear for x in traits]
    routes = [Route(ROTATED if x else PLAIN) for x in is_rotated]
    return send, routes

  return routed_mean_exchange(plan, recipe.release, axis_name)


@functools.cache
def default_topology(
  workers: int, recipe: Recipe = DEFAULT
) -> topologies.Topology:
  """Returns an undirected graph of low degree that mixes at every size: a ring or an expander.

  >>> topology_of(32).matrix()[3].nonzero()[0].tolist()
  [3, 7, 17, 23, 29]
  """
  if workers <= recipe.largest_ring:
    return topologies.ring(workers)
  # From the matrix it takes four permutations, and from the edges five.
  degree = recipe.expander_degree
  matrix = topologies.random_regular(workers, degree, seed=0).matrix()
  return topologies.from_matrix(matrix, name='expander')


def mean_exchange(
  send: Send, memory: memories.Memory, axis_name: str
) -> Transform:
  """Returns the exchange that averages with a function and a memory."""
  channel = per_device_channel(send, axis_name)
  tx = mean_through(channel, memory, axis_name=axis_name, seed=None)

  def update(updates, state, params, **extra):
    return tx.update(
      updates, _restart_residual(state, axis_name), params, **extra
    )

  return with_row_owner(tx.init, update, axis_name)


def routed_mean_exchange(
  plan: Plan, release: float, axis_name: str
) -> Transform:
  """Returns the exchange that averages with a residual, as a plan says for its `guesses`."""
  residual = memories.residual(release=release)

  def through(send, routes, flat_traits):
    labels = [x.label for x in routes]
    send = functools.partial(
      _send_by_label, send, labels, flat_traits, axis_name
    )
    memory = _with_extrapolation(residual, [x.lead for x in routes])
    return mean_exchange(send, memory, axis_name)

  def update(updates, state, params=None, traits=None, **extra):
    if collectives.worker_count(axis_name) == 1:
      return updates, state
    floats = jax.tree.leaves(leaves.communicated(updates, params))
    flat_traits = jax.tree.leaves(traits) or [None] * len(floats)
    return through(*plan(floats, flat_traits), flat_traits).update(
      updates, state, params, **extra
    )

  return Transform(through(None, [], []).init, update)


def _send_by_label(
  send: Send,
  labels: Sequence[str],
  traits: Sequence[LeafTraits | None],
  axis_name: str,
  tree: PyTree,
  *args: Any,
) -> exchange.Delivery:
  """Sends a tree sorted by its labels. A pooled leaf that is zero on all workers stays zero."""
  pools = sorted_by_label(tree, labels, traits)
  sent = send(pools.message, *args).map(pools.restore)
  arrays, structure = jax.tree.flatten(tree)
  pooled = [i for i, x in enumerate(labels) if x.startswith(ROTATED)]
  if len(pooled) < 2:
    return sent
  own = jnp.stack([jnp.any(arrays[i] != 0) for i in pooled]).astype(np.float32)
  shares = collectives.vary(collectives.mean(own, axis_name), axis_name)
  shares = devices.split(shares, [1] * len(pooled))

  def without_noise(tree):
    parts = jax.tree.leaves(tree)
    for k, i in enumerate(pooled):
      parts[i] = jnp.where(shares[k][0] > 0, parts[i], 0)
    return structure.unflatten(parts)

  workers = collectives.worker_count(axis_name)
  on_link = costs.link_bytes('all-reduce', own.nbytes, workers)
  return sent.map(without_noise)._replace(
    nbytes=sent.nbytes + own.nbytes, on_link=(sent.on_link or 0) + on_link
  )


def _with_extrapolation(
  memory: memories.Memory, leads: Sequence[float]
) -> memories.Memory:
  """Returns the residual that sends p = e + (1 + L) u, and keeps e + u - C(p)."""
  if not any(leads):
    return memory

  def prepare(state, steps):
    steps = leaves.at_least_float32(steps)
    by_leaf = jax.tree.structure(steps).unflatten(leads)
    ahead = jax.tree.map(jnp.multiply, by_leaf, steps)
    message, _ = memory.prepare(state, optax.tree.add(steps, ahead))
    return message, state._replace(residual=ahead)

  def record(state, sent, reduced, lost):
    residual = optax.tree.sub(lost, state.residual)
    return sent, reduced, state._replace(residual=residual)

  return memory._replace(prepare=prepare, record=record)


def sorted_by_label(
  tree: PyTree, labels: Sequence[str], traits: Sequence[LeafTraits | None]
) -> exchange.Pools:
  """Sorts a message by its labels, and pools the rotated leaves that share a learning rate.

  A pool spreads its quantization noise evenly, which would drown a leaf with a far lower rate.
  """
  rates = [x and x.factors for x in traits]
  return exchange.by_label(tree, labels, lambda x: x.startswith(ROTATED), rates)


def policy_by_label(
  by_label: Mapping[str, compressors.Compressor],
) -> compressors.CompressorOrPolicy:
  """Returns the policy for a message that is sorted by its labels."""
  return lambda name, like: by_label[name.partition('/')[0]]


def two_phase_sender(
  plain: exchange.BlockCode | compressors.Compressor, axis_name: str
) -> Send:
  """Averages a message that is sorted by its labels, compressed both ways.

  Plain leaves travel in blocks. The rotation and a user's compressor take whole chunks.
  """
  axis = {'axis_name': axis_name}
  rotated = signs.block_signs(whole=True)
  rotated = exchange.two_phase_residual_channel(rotated, **axis)
  channels = {ROTATED: exchange.deal_short_pools(rotated, ROTATED, **axis)}
  if isinstance(plain, exchange.BlockCode):
    channels[PLAIN] = exchange.two_phase_blocks_channel(plain, **axis)
  else:
    own = exchange.two_phase_residual_channel(plain, **axis)
    channels[PLAIN] = exchange.pool_small_leaves(
      own, PLAIN, axis_name=axis_name
    )

  def joined(first, second):
    return first._replace(
      own=first.own | second.own,
      received=first.received | second.received,
      lost=first.lost | second.lost,
      nbytes=first.nbytes + second.nbytes,
      on_link=first.on_link + second.on_link,
    )

  def send(message, *args):
    sent = (channels[x].send({x: y}, *args) for x, y in message.items())
    return functools.reduce(joined, sent)

  return send


def per_device_channel(send: Send, axis_name: str) -> exchange.Channel:
  """Returns a channel without state, in which each device of a worker sends its own shard."""
  channel = exchange.Channel(lambda like: (), send)
  return exchange.from_each_device(channel, axis_name=axis_name)


def with_row_owner(
  init_exchange: optax.TransformInitFn,
  update_exchange: Callable[..., tuple[Any, Any]],
  axis_name: str,
) -> Transform:
  """Records in a state which worker holds it, so that `update_exchange` can repair a copy."""

  def init(params):
    nobody = collectives.vary_like_any(jnp.zeros((), jnp.int32), params)
    return OwnedState(row_owner=nobody, exchange=init_exchange(params))

  def update(updates, state, params=None, **extra):
    if collectives.worker_count(axis_name) == 1:
      return updates, state
    updates, repaired = update_exchange(updates, state, params, **extra)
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

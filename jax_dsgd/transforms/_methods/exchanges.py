"""The exchanges with which the methods compress and average a tree.

Their states are plain arrays that do not depend on the number of workers, so `init`
may run outside of the workers' axis.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jax_dsgd import collectives, compressors, exchange, memories
from jax_dsgd._internal import buffers, costs, devices, leaves
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd._internal.optimizers.branches import run_if
from jax_dsgd._internal.optimizers.introspection import LeafTraits
from jax_dsgd.transforms._mean.compressed import update_mean
from jax_dsgd.transforms._methods import own_compressors, signs
from jax_dsgd.transforms._methods.recipe import Recipe
from jax_dsgd.transforms._methods.states import (
  OwnedState,  # noqa: F401 (Pickled states name their classes by this path.)
  Working,
)

Send = Callable[..., exchange.Delivery]  # see `exchange.Channel`

# The labels of leaves that are sent as they are, and of those that are pooled and rotated
PLAIN, ROTATED = 'plain', 'rotated'


class Message(NamedTuple):
  """What a worker gives to an exchange."""

  tree: PyTree
  traits: PyTree  # those of the optimizer
  params: PyTree
  extra: dict[str, Any]  # the keyword arguments of `update`
  signs: Any = None  # the sample from which the gain follows
  # Whether leaves may be sent during the backward pass. If not, each phase is one message.
  can_overlap: bool = False
  rider: Any = ()  # an `exchange.Rider`
  is_in_loop: bool = (
    False  # whether a loop carries the tree; see `buffers.once`
  )


class Received(NamedTuple):
  """What an exchange returns."""

  own: PyTree  # what this worker has added to the result, after compression
  result: PyTree
  state: exchange.ExchangeState  # with the averaged rider
  header: PyTree = (
    None  # a neighbor's signs, if they have come with its payload
  )


class Exchange(NamedTuple):
  """How a method communicates.

  Attributes:
    init: from the parameters to the first state.
    run: sends a message without frozen leaves, among at least two workers.
    stand_in: is faster to trace than `run`, and varies by worker in the same way.
  """

  init: Callable[[PyTree], exchange.ExchangeState]
  run: Callable[[Message, Working], Received]
  stand_in: Callable[[PyTree, str], PyTree] = collectives.mean


class Route(NamedTuple):
  """How a leaf is sent."""

  label: str  # the key of the leaf's compressor
  extrapolation: float = 0.0  # L, the further steps that are sent in advance


# From the leaves and their traits to the function that sends them, and each leaf's route
Plan = Callable[[list[jax.Array], list[LeafTraits]], tuple[Any, list[Route]]]


def mean_of_signs(
  name: str,
  axis_name: str,
  recipe: Recipe,
  compressor: compressors.Compressor | None,
) -> Exchange:
  """Averages in two phases with error feedback, by default in one bit per entry.

  Normalized steps take `sign_code`. A large entry needs several steps to arrive as signs, which
  would make SGD with momentum oscillate, so other steps take the rotated `signs.block_signs`.
  """
  compressor = own_compressors.checked_compressor(name, compressor)
  send = _two_phase_sender(compressor, axis_name, recipe)

  def plan(steps, traits):
    if compressor is not None and name == 'error_feedback':
      own_compressors.warn_of_lag(name, compressor, traits)
    is_rotated = [compressor is None and x.is_linear for x in traits]
    routes = [Route(ROTATED if x else PLAIN) for x in is_rotated]
    return send, routes

  return routed_mean_exchange(plan, recipe.release, axis_name)


def mean_exchange(
  choose: Callable[[Message], tuple[Send, memories.Memory]],
  memory: memories.Memory,
  axis_name: str,
) -> Exchange:
  """Returns the exchange that averages with what `choose` returns, from the state of `memory`."""

  def init(params):
    channel = exchange.mean_channel(compressors.identity(), axis_name=axis_name)
    return exchange.init(params, memory=memory, channel=channel, seed=None)

  def run(message, working):
    send, memory = choose(message)
    memory = _with_stored_message(memory, message.is_in_loop)
    state = working.exchange_state(message.rider)
    collectives.require_varying(message.tree, axis_name, message.params)
    channel = per_device_channel(send, axis_name)
    args = channel, memory, axis_name, message.extra
    return Received(*update_mean(message.tree, state, *args))

  return Exchange(init, run)


def routed_mean_exchange(
  plan: Plan, release: float, axis_name: str
) -> Exchange:
  """Returns the exchange that averages with a residual, by the routes that `plan` chooses."""
  residual = memories.residual(release=release)

  def choose(message):
    traits = jax.tree.leaves(message.traits)
    send, routes = plan(jax.tree.leaves(message.tree), traits)
    labels = [x.label for x in routes]
    send = functools.partial(_send_by_label, send, labels, traits, axis_name)
    return send, _with_extrapolation(
      residual, [x.extrapolation for x in routes]
    )

  return mean_exchange(choose, residual, axis_name)


def _send_by_label(
  send: Send,
  labels: Sequence[str],
  traits: Sequence[LeafTraits],
  axis_name: str,
  tree: PyTree,
  *args: Any,
) -> exchange.Delivery:
  """Sends a tree sorted by its labels.

  A pooled leaf that is zero on all workers stays zero. One that is not finite on some worker stays
  out of its pool, and arrives as NaN.
  """
  arrays, structure = jax.tree.flatten(tree)
  pooled = [i for i, x in enumerate(labels) if x.startswith(ROTATED)]
  if len(pooled) < 2:
    pools = sorted_by_label(tree, labels, traits)
    return send(pools.message, *args).map(pools.restore)
  own = jnp.stack([abs(arrays[i]).sum(dtype=np.float32) for i in pooled])
  for i in pooled:
    arrays[i] = jnp.where(jnp.isfinite(arrays[i]), arrays[i], buffers.ZERO)
  pools = sorted_by_label(structure.unflatten(arrays), labels, traits)
  sent = send(pools.message, *args).map(pools.restore)
  own = jnp.where(own < jnp.inf, own > 0, jnp.float32(jnp.nan))
  shares = collectives.vary(collectives.mean(own, axis_name), axis_name)
  shares = devices.split(shares, [1] * len(pooled))

  def without_noise(tree):
    parts = jax.tree.leaves(tree)
    for (share,), i in zip(shares, pooled, strict=True):
      parts[i] = jnp.where(share > 0, parts[i], share.astype(parts[i].dtype))
    return structure.unflatten(parts)

  workers = collectives.worker_count(axis_name)
  on_link = costs.link_bytes('all-reduce', own.nbytes, workers)
  return sent.map(without_noise)._replace(
    nbytes=sent.nbytes + own.nbytes, on_link=(sent.on_link or 0) + on_link
  )


def _with_extrapolation(
  memory: memories.Memory, factors: Sequence[float]
) -> memories.Memory:
  """Returns the memory that sends p = e + (1 + L) u, and keeps e + u - C(p)."""
  if not any(factors):
    return memory

  def prepare(state, steps):
    steps = leaves.at_least_float32(steps)
    by_leaf = jax.tree.structure(steps).unflatten(factors)
    ahead = jax.tree.map(jnp.multiply, by_leaf, steps)
    message, _ = memory.prepare(state, optax.tree.add(steps, ahead))
    return message, state._replace(residual=ahead)

  def record(state, sent, reduced, lost):
    residual = optax.tree.sub(lost, state.residual)
    return sent, reduced, state._replace(residual=residual)

  return memory._replace(prepare=prepare, record=record)


def sorted_by_label(
  tree: PyTree, labels: Sequence[str], traits: Sequence[LeafTraits]
) -> exchange.Pools:
  """Sorts a message by its labels, and pools the rotated leaves that share a learning rate.

  A pool spreads its quantization noise evenly, which would drown a leaf with a far lower rate.
  """
  rates = [x.factors for x in traits]
  return exchange.by_label(tree, labels, lambda x: x.startswith(ROTATED), rates)


def policy_by_label(
  by_label: Mapping[str, compressors.Compressor],
) -> compressors.CompressorOrPolicy:
  """Returns the policy that gives each label of a sorted message its compressor."""
  return lambda name, like: by_label[name.partition('/')[0]]


def _two_phase_sender(
  compressor: compressors.Compressor | None, axis_name: str, recipe: Recipe
) -> Send:
  """Averages a message that is sorted by its labels, compressed both ways.

  Plain signs travel in blocks. The rotation and a user's compressor take whole chunks.
  """
  axis = {'axis_name': axis_name}
  rotated = signs.block_signs(whole=True)
  rotated = exchange.two_phase_residual_channel(rotated, **axis)
  channels = {ROTATED: exchange.deal_short_pools(rotated, ROTATED, **axis)}
  if compressor is None:
    code = exchange.sign_code(recipe.sign_scale, recipe.sign_block)
    channels[PLAIN] = exchange.two_phase_blocks_channel(code, **axis)
  else:
    own = exchange.two_phase_residual_channel(compressor, **axis)
    channels[PLAIN] = exchange.pool_small_leaves(
      own, PLAIN, axis_name=axis_name
    )
  return by_label_sender(channels)


def by_label_sender(channels: Mapping[str, exchange.Channel]) -> Send:
  """Sends each part of a message that is sorted by its labels through that label's channel."""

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
  """Returns a channel in which each device of a worker sends its own shard, and a rider."""
  send = exchange.with_rider(send, axis_name)
  channel = exchange.Channel(lambda like: (), send)
  return exchange.from_each_device(channel, axis_name=axis_name)


def _with_stored_message(
  memory: memories.Memory, is_in_loop: bool
) -> memories.Memory:
  """Returns the memory that writes u + e over the tree u."""

  def prepare(state, tree):
    message, new_state = memory.prepare(state, tree)
    if is_in_loop and buffers.applies(tree):
      tree = leaves.at_least_float32(tree)
      message = run_if(
        buffers.once(tree), lambda x: memory.prepare(state, x)[0], tree
      )
    return buffers.stored(message), new_state

  return (
    memory._replace(prepare=prepare) if memory.kind == 'residual' else memory
  )

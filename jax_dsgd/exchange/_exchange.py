"""One exchange: a memory, a channel, and the count of what was sent."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from jax_dsgd import collectives, ledger, memories
from jax_dsgd._internal import leaves, shards, tags
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.exchange._channels import Channel
from jax_dsgd.exchange._per_shard import on_shards

Trigger = Callable[[jax.Array, jax.Array], jax.Array]


class ExchangeState(NamedTuple):
  """The state of an exchange.

  Attributes:
    count: exchanges so far, int32; the time of the topology and of the keys.
    key: equal on all workers; None for a channel that draws nothing.
    memory: the memory's state; None at leaves that are not communicated.
    channel: the channel's own state.
    bytes_sent: see `ledger.bytes_sent`.
  """

  count: jax.Array
  key: Any
  memory: Any
  channel: Any
  bytes_sent: jax.Array

  def without_channel(self) -> ExchangeState:
    """Returns the state with None in place of the channel's arrays."""
    return self._replace(channel=jax.tree.map(lambda x: None, self.channel))


def init(
  params: PyTree, *, memory: memories.Memory, channel: Channel, seed: int | None
) -> ExchangeState:
  """Returns the state before the first exchange of trees like params.

  Without a seed it holds no typed key, which NumPy and Flax could not store.
  """
  _require_real(params)
  like = select_sent(channel, params)
  channel_state = on_shards(channel).init(like)
  if leaves.is_placeholder(params) and not isinstance(channel_state, tuple):
    channel_state = leaves.opaque()
  counters = {
    'count': jnp.zeros((), jnp.int32),
    'key': None if seed is None else jax.random.key(seed),
    'bytes_sent': ledger.new_meter(),
  }
  return ExchangeState(
    memory=memory.init(like),
    channel=channel_state,
    **collectives.vary_like_any(counters, params),
  )


def update(
  tree: PyTree,
  state: ExchangeState,
  *,
  memory: memories.Memory,
  channel: Channel,
  trigger: Trigger | None = None,
) -> tuple[PyTree, PyTree, ExchangeState]:
  """Sends a tree through a memory and a channel.

  Args:
    tree: this worker's tree.
    state: the state of the exchange.
    memory: what is remembered.
    channel: how it is sent, and reduced over workers.
    trigger: None, or whether this worker sends: a function of the squared norm
      of its message and of the count of exchanges. A worker that does not send
      compresses zeros, which decode to zeros, so that its memory and its
      receivers stay consistent. One compiled program sends these zeros; a
      network would not, and they are not counted.

  Returns:
    `(own, received, state)`, see `memories`; float32 where a memory or a
    compressor returns float32. Leaves that are not communicated are returned
    unchanged.

  Raises:
    ValueError: a complex leaf, or a tree unlike the one that the memory was
      made for, naming the leaf.
  """
  _require_real(tree)
  like = state.memory[0] if state.memory else None
  sent = select_sent(channel, leaves.communicated(tree, like))
  for remembered in state.memory:
    leaves.require_same_leaves(sent, remembered, 'memory')

  # What this worker would send, or zeros.
  prepared, memory_state = memory.prepare(state.memory, sent)
  message = prepared
  if trigger is not None:
    triggered = trigger(leaves.squared_norm(message), state.count)
    message = jax.tree.map(lambda x: jnp.where(triggered, x, 0), message)

  # Send it, and find what was lost.
  channel = on_shards(channel)
  send = channel.send
  if memory.kind == 'residual' and channel.send_with_error is not None:
    send = channel.send_with_error
  key = state.key
  if key is None:
    key = jax.random.key(0, impl='threefry2x32')
  key = jax.random.fold_in(key, state.count)
  delivery = send(message, state.channel, key, state.count)
  lost = delivery.lost
  if lost is None:
    lost = jax.tree.map(jnp.subtract, prepared, delivery.own)
  elif trigger is not None:
    lost = jax.tree.map(
      lambda lost, x: jnp.where(triggered, lost, x), lost, prepared
    )
  own, received, memory_state = shards.part_of_exchange(memory.record)(
    memory_state, delivery.own, delivery.received, lost
  )

  bytes_sent = ledger.add(
    state.bytes_sent,
    delivery.nbytes,
    *delivery.index,
    on_link=delivery.on_link,
  )
  if trigger is not None:
    withheld = ledger.mark_modeled(state).bytes_sent
    bytes_sent = jnp.where(triggered, bytes_sent, withheld)
  with tags.tag_dense_size(sent):
    count = state.count + 1
  new_state = ExchangeState(
    count=count,
    key=state.key,
    memory=memory_state,
    channel=delivery.state,
    bytes_sent=bytes_sent,
  )
  return leaves.merge(own, tree), leaves.merge(received, tree), new_state


def select_sent(channel: Channel, tree: PyTree) -> PyTree:
  """Returns the tree with None in place of leaves that the channel does not send."""

  def select(path, x):
    is_sent = leaves.is_communicated(x) and channel.sends_leaf(
      leaves.leaf_name(path), leaves.shape_of(shards.on_device(path, x))
    )
    return x if is_sent else None

  return jax.tree_util.tree_map_with_path(select, tree)


def _require_real(tree: PyTree) -> None:
  for path, leaf in jax.tree_util.tree_leaves_with_path(
    leaves.communicated(tree)
  ):
    if jnp.issubdtype(leaf.dtype, jnp.complexfloating):
      raise ValueError(
        f'leaf {leaves.leaf_name(path)!r} must be real, got {leaf.dtype}: '
        'optax.contrib.split_real_and_imaginary wraps a transform for complex leaves'
      )

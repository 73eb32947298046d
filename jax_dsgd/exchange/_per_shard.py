"""A channel that runs on each shard, in a transform that sees whole leaves."""

from __future__ import annotations

import math

import jax
from jax.sharding import PartitionSpec

from jax_dsgd import collectives
from jax_dsgd._internal import leaves, shards
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.exchange._channels import Channel, Delivery


def on_shards(channel: Channel) -> Channel:
  """Inside `Workers.per_shard`, lets each device send its own shard."""
  layout = shards.current.value
  if channel.whole_leaves:
    return channel if layout is None else _with_rows(channel, layout)
  if layout is not None:
    return _sharded(channel, layout)
  mark = shards.part_of_exchange
  return channel._replace(
    init=mark(channel.init),
    send=mark(channel.send),
    send_with_error=mark(channel.send_with_error or channel.send),
  )


def from_each_device(channel: Channel, *, axis_name: str) -> Channel:
  """Lets each device of a worker send its own part, also outside of `Workers.per_shard`.

  Leaves are cut as their types say, or else as by `runtime.fsdp_specs`. If they are sharded
  in another way, XLA moves them inside the worker. The channel must have no state, so that
  of an exchange does not depend on the devices. Bytes are counted per worker.
  """

  def send(tree, state, key, time):
    axes = collectives.inner_axes()
    # A site sends through its host, once for all devices.
    if not axes or collectives.is_emulated(axis_name):
      return channel.send(tree, state, key, time)

    def shape_and_spec(x):
      known = jax.typeof(x).sharding.spec
      return x.shape, shards.completed_spec(known, x.shape, axes)

    def like_tree(result):
      if not jax.sharding.get_abstract_mesh().explicit_axes:
        return result
      shardings = jax.tree.map(lambda x: jax.typeof(x).sharding, tree)
      return jax.sharding.reshard(result, shardings)

    params = {p: shape_and_spec(x) for p, x in jax.tree.leaves_with_path(tree)}
    layout = shards.Layout(tuple(axes), (axis_name,), params)
    sent = _sharded(channel, layout).send(tree, state, key, time)
    devices = math.prod(axes.values())
    return sent._replace(
      own=like_tree(sent.own),
      received=like_tree(sent.received),
      lost=like_tree(sent.lost),
      nbytes=devices * sent.nbytes,
      on_link=None if sent.on_link is None else devices * sent.on_link,
    )

  return Channel(channel.init, send)


def _with_rows(channel: Channel, layout: shards.Layout) -> Channel:
  """Sends whole leaves. Every shard has a copy of the channel's state."""

  def move(function, state, source, target):
    state = layout.map(function, (source,), target)(state)
    return collectives.vary(state, layout.worker_axes)

  def to_rows(state):
    return move(shards.add_axis, state, PartitionSpec(), layout.rows)

  def send(tree, state, key, time):
    state = move(shards.drop_axis, state, layout.rows, PartitionSpec())
    with shards.current(None):
      sent = channel.send(tree, state, key, time)
    return sent._replace(state=to_rows(sent.state))

  return channel._replace(
    init=lambda like: to_rows(channel.init(like)),
    send=send,
    send_with_error=None,
  )


def _sharded(channel: Channel, layout: shards.Layout) -> Channel:
  """Sends each shard as a leaf. The channel's state has a row per shard."""

  def init(like):
    _require_shardable(like, layout)
    state = layout.map(
      lambda like: shards.add_axis(channel.init(like)),
      (layout.specs(like),),
      layout.rows,
    )(like)
    return collectives.vary(state, layout.worker_axes)

  def sharded(send):
    def send_shards(tree, state, key, time):
      counts = {}  # Static numbers, which `shard_map` cannot return

      def send_shard(tree, state, key, time):
        # Arguments still vary by type here, unlike everything computed from them.
        tree = shards.drop_axis(shards.add_axis(tree))
        sent = send(tree, shards.drop_axis(state), key, time)
        counts.update(nbytes=sent.nbytes, on_link=sent.on_link)
        lost = sent.lost
        if lost is None:
          lost = jax.tree.map(lambda x, own: x - own, tree, sent.own)
        state = shards.add_axis(sent.state)
        return sent.own, sent.received, lost, state, sent.index

      specs = layout.specs(tree)
      whole = PartitionSpec()
      results = layout.of_message(tree).map(
        send_shard,
        (specs, layout.rows, whole, whole),
        (specs, specs, specs, layout.rows, whole),
      )(tree, state, key, time)
      own, received, lost, state, index = collectives.vary(
        results, layout.worker_axes
      )
      return Delivery(
        own=own,
        received=received,
        state=state,
        index=index,
        lost=lost,
        **counts,
      )

    return send_shards

  return channel._replace(
    init=init,
    send=sharded(channel.send),
    send_with_error=sharded(channel.send_with_error or channel.send),
  )


def _require_shardable(tree: PyTree, layout: shards.Layout) -> None:
  """Raises for a message that has lost the sharded axes of its parameter."""
  for path, x in jax.tree.leaves_with_path(tree):
    shape, spec = layout.param_of(path)
    if any(spec) and not any(layout.spec(path, x)):
      raise ValueError(
        f'per_shard: this transform needs whole leaves, and sends leaf {leaves.leaf_name(path)!r} '
        f'of shape {shape} as {x.shape}, which has no shards: wrap only its mean, drop per_shard, '
        'or pass whole_leaves=False to run all of it on each shard'
      )

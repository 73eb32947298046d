"""Channels: compression and a linear reduction over workers."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jax_dsgd import collectives, compressors, ledger, topologies
from jax_dsgd._internal import costs, devices, leaves
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.exchange import _riders
from jax_dsgd.exchange._counting import warn_above_dense
from jax_dsgd.exchange._stacks import stack_equal


class Delivery(NamedTuple):
  """The result of sending a tree through a channel.

  Attributes:
    own: C(tree), what the receivers now have of this worker.
    received: R(C(tree)).
    state: the channel's new state.
    nbytes: bytes that this worker sent, or a table of them.
    index: the entry of the table that holds for this worker and step.
    on_link: what the worker's link carries, see `ledger.add`.
    lost: tree - C(tree), if it was computed; see `Channel.send_with_error`.
  """

  own: PyTree
  received: PyTree
  state: Any
  nbytes: int | np.ndarray
  index: tuple[jax.Array, ...] = ()
  on_link: float | np.ndarray | None = None
  lost: PyTree = None

  def map(self, function: Callable[[PyTree], PyTree]) -> Delivery:
    """Applies a function to each of the three trees."""
    return self._replace(
      own=function(self.own),
      received=function(self.received),
      lost=None if self.lost is None else function(self.lost),
    )


class Channel(NamedTuple):
  """How a tree is sent, and what arrives: compression C and a linear reduction R over workers.

  Attributes:
    init: from a tree like those that will be sent to the channel's own state,
      () if it has none.
    send: `(tree, state, key, time) -> Delivery`. The key and the time (the
      number of exchanges before this one) are equal on all workers.
    sends_leaf: whether a leaf is sent, from its path and shape. Each worker
      keeps its own value of the other leaves.
    counts_senders: whether a mean is that of the workers that sent something,
      and not of all.
    send_with_error: like `send`, for a memory that needs `Delivery.lost`; None
      if the difference of tree and `own` is as fast.
    whole_leaves: whether it must see whole leaves inside `Workers.per_shard`,
      because it does more than compress, such as orthonormalize.
  """

  init: Callable[[PyTree], Any]
  send: Callable[[PyTree, Any, jax.Array, jax.Array], Delivery]
  sends_leaf: Callable[[str, jax.ShapeDtypeStruct], bool] = lambda path, shape: (
    True
  )
  counts_senders: bool = False
  send_with_error: (
    Callable[[PyTree, Any, jax.Array, jax.Array], Delivery] | None
  ) = None
  whole_leaves: bool = False


def has_compressor(
  compressor: compressors.CompressorOrPolicy,
) -> Callable[[str, jax.ShapeDtypeStruct], bool]:
  """Returns whether a compressor or policy sends a leaf, as a function of its path and shape."""
  compressors.require_compressor(compressor)
  return lambda path, shape: (
    compressors.compressor_of(compressor, path, shape) is not None
  )


def mean_channel(
  compressor: compressors.CompressorOrPolicy, *, axis_name: str
) -> Channel:
  """R = the mean over workers.

  Payloads that may be summed are averaged by an all-reduce. All others are
  gathered, decoded and then averaged.
  """

  def send(tree, state, key, time):
    worker = collectives.worker_index(axis_name)
    coder = compressors.for_tree(compressor, tree, key, worker=worker)
    coder, stacks = stack_equal(coder, tree)
    return reduce(coder, coder.encode(stacks), state)

  def send_with_error(tree, state, key, time):
    worker = collectives.worker_index(axis_name)
    coder = compressors.for_tree(compressor, tree, key, worker=worker)
    coder, stacks = stack_equal(coder, tree)
    payloads, lost = coder.encode_with_error(stacks)
    return reduce(coder, payloads, state)._replace(lost=lost)

  def reduce(coder, payloads, state):
    """Averages the decoded payloads of all workers."""
    workers = collectives.worker_count(axis_name)

    # Each list has None in place of the payloads of the other one.
    summable = [leaf.compressor.summable for leaf in coder.leaves]
    to_average = [
      p if adds else None for p, adds in zip(payloads, summable, strict=True)
    ]
    to_gather = [
      None if adds else p for p, adds in zip(payloads, summable, strict=True)
    ]
    warn_of_costly_gather(coder, to_gather, workers)
    filler = gather_filler(to_gather)
    averaged = collectives.mean_of_payloads(to_average, axis_name)
    gathered, _ = _riders.gather((to_gather, filler), axis_name)

    received = [
      leaf.decode(mean)
      if leaf.compressor.summable
      else leaf.decode_sum(parts) / workers
      for leaf, mean, parts in zip(
        coder.leaves, averaged, gathered, strict=True
      )
    ]
    return Delivery(
      own=coder.decode(payloads),
      received=collectives.vary(coder.unflatten(received), axis_name),
      state=state,
      nbytes=ledger.payload_bytes((payloads, filler)) if workers > 1 else 0,
      on_link=costs.link_bytes(
        'all-reduce', ledger.payload_bytes(to_average), workers
      )
      + costs.link_bytes(
        'all-gather', ledger.payload_bytes((to_gather, filler)), workers
      ),
    )

  return Channel(
    lambda like: (),
    send,
    has_compressor(compressor),
    send_with_error=send_with_error,
  )


def senders_mean_channel(
  compressor: compressors.CompressorOrPolicy, *, axis_name: str
) -> Channel:
  """R = for each entry, the mean over the workers that sent it; 0 if nobody did.

  A worker whose message is all zeros, such as one that is not active, does not
  count.
  """

  def send(tree, state, key, time):
    worker = collectives.worker_index(axis_name)
    coder = compressors.for_tree(compressor, tree, key, worker=worker)
    coder, stacks = stack_equal(coder, tree)
    lost = None
    if devices.platform() == 'gpu':  # On a GPU, `own` need not be stored.
      payloads, lost = coder.encode_with_error(stacks)
      own = coder.decode(payloads)
      sent = map(compressors.LeafCoder.sends_any, coder.leaves, payloads)
      takes_part = jnp.array(list(sent)).any()
    else:
      payloads = coder.encode(stacks)
      own = coder.decode(payloads)
      takes_part = leaves.squared_norm(own) > 0
    message = (payloads, jnp.float32(takes_part))
    filler = gather_filler(message)
    (gathered, weights), _ = collectives.gather((message, filler), axis_name)

    received = []
    for leaf, parts in zip(coder.leaves, gathered, strict=True):
      senders = leaf.senders(parts, weights)
      received.append(leaf.decode_sum(parts) / jnp.maximum(senders, 1))
    workers = collectives.worker_count(axis_name)
    warn_of_costly_gather(coder, payloads, workers)
    nbytes = ledger.payload_bytes((message, filler)) if workers > 1 else 0
    return Delivery(
      own=own,
      received=collectives.vary(coder.unflatten(received), axis_name),
      state=state,
      nbytes=nbytes,
      on_link=costs.link_bytes('all-gather', nbytes, workers),
      lost=lost,
    )

  return Channel(
    lambda like: (), send, has_compressor(compressor), counts_senders=True
  )


def gather_filler(payloads: PyTree) -> list[jax.Array]:
  """Returns zeros to gather together with payloads, so that XLA gathers them.

  `collectives.gather` sends one buffer for each size of words. If its length is
  not a multiple of 128 words, XLA for TPU replaces the gather by an all-reduce
  of all workers' buffers, which sends many times as much. Buffers below 16,384
  words are left as they are, so that the filler is less than 1 % of a buffer.
  """
  lengths: dict[int, int] = {}
  for x in jax.tree.leaves(payloads):
    lengths[x.dtype.itemsize] = lengths.get(x.dtype.itemsize, 0) + x.size
  return [
    jnp.zeros(-length % 128, f'uint{8 * itemsize}')
    for itemsize, length in lengths.items()
    if length >= 1 << 14 and length % 128
  ]


class RelativeMixing(NamedTuple):
  """The empty state of a channel that delivers W x - x. Migrations recognize it."""


def mixing_channel(
  topology: topologies.Topology,
  compressor: compressors.CompressorOrPolicy,
  *,
  axis_name: str,
  rounds: Sequence[float] = (1.0,),
  relative: bool = False,
) -> Channel:
  """R = the mixing of a topology, in one or several of its rounds per exchange.

      y_1 = W C(x);   y_{k+1} = y_{k-1} + rounds[k] (W y_k - y_{k-1})

  Weights of 1 are plain rounds; other weights make polynomials of W, such as
  Chebyshev's. Only the first round is compressed: later rounds send what was
  mixed as it is.

  With `relative`, R is the mixing minus the identity: what arrives is the
  displacement towards the neighbors. Gossip uses it. A reference memory then
  accumulates differences, whose rounding errors stay small.
  """
  # How many messages each worker sends, [period, workers]: in the first round
  # of an exchange, and in the rounds after it.
  first_round = np.arange(topology.period) * len(rounds) % topology.period
  first_messages = topology.message_counts[first_round]
  later_messages = np.zeros_like(first_messages)
  for k in range(1, len(rounds)):
    later_messages += topology.message_counts[
      (first_round + k) % topology.period
    ]

  def mix(own, payload, decode, time):
    return collectives.mix(
      own,
      payload,
      decode,
      topology,
      time=time,
      axis_name=axis_name,
      relative=relative,
    )

  def mix_again(own, mixed, time):
    """Runs a later round; with `relative`, mixed is the displacement from own."""
    values = jax.tree.map(jnp.add, own, mixed) if relative else mixed
    following = mix(values, values, lambda payload: payload, time)
    return jax.tree.map(jnp.add, mixed, following) if relative else following

  def send(tree, state, key, time):
    worker = collectives.worker_index(axis_name)
    coder = compressors.for_tree(compressor, tree, key, worker=worker)
    coder, stacks = stack_equal(coder, tree, vectors=False)
    payloads = coder.encode(stacks)
    own = coder.decode(payloads)

    # The first round sends the payloads, the others what was mixed before.
    start = time % topology.period * len(rounds)
    previous = own
    mixed = mix(own, payloads, coder.decode, start)
    if relative:
      previous = jax.tree.map(jnp.zeros_like, mixed)
    for k, weight in enumerate(rounds[1:], 1):
      following = mix_again(own, mixed, start + k)
      if weight != 1:
        following = _extrapolate(previous, following, weight)
      previous = mixed
      mixed = following

    # Bytes for every time and worker.
    warn_of_many_neighbors(tree, payloads, first_messages)
    nbytes = ledger.payload_bytes(payloads) * first_messages.astype(np.int64)
    nbytes += ledger.payload_bytes(mixed) * later_messages
    return Delivery(
      own=own,
      received=collectives.vary(mixed, axis_name),
      state=state,
      nbytes=nbytes,
      index=(time % topology.period, worker),
    )

  return Channel(
    lambda like: RelativeMixing() if relative else (),
    send,
    has_compressor(compressor),
  )


def _extrapolate(start: PyTree, end: PyTree, weight: float) -> PyTree:
  return jax.tree.map(lambda x, y: x + weight * (y - x), start, end)


def warn_of_costly_gather(
  coder: compressors.TreeCoder, payloads: Sequence[Any], workers: int
) -> None:
  """Warns if gathering the payloads costs more than the dense mean of the same leaves."""
  gathered_bytes = 0
  dense_bytes = 0
  for leaf, payload in zip(coder.leaves, payloads, strict=True):
    if payload is not None:
      gathered_bytes += ledger.payload_bytes(payload)
      dense_bytes += ledger.payload_bytes(leaf.shape)
  advice = 'server=memories.residual() compresses both ways'
  if any(x.compressor.omega and not x.compressor.delta for x in coder.leaves):
    advice += ' (compressed_mean then needs a contractive server_compressor)'
  warn_above_dense(
    costs.link_bytes('all-gather', gathered_bytes, workers),
    dense_bytes,
    workers,
    what=f'gathering {gathered_bytes} bytes from each of {workers} workers',
    advice=advice,
  )


def warn_of_many_neighbors(
  tree: PyTree, payloads: PyTree, messages: np.ndarray
) -> None:
  """Warns if compressed gossip, with messages [period, workers], saves no bytes."""
  nbytes = ledger.payload_bytes(payloads)
  dense_bytes = ledger.payload_bytes(tree)
  if nbytes < dense_bytes:
    warn_above_dense(
      nbytes * messages.mean(),
      dense_bytes,
      messages.shape[1],
      what=f'sending {nbytes} bytes to each of {messages.mean():g} neighbors',
      advice='choose a sparser topology',
    )

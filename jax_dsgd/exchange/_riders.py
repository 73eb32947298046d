"""Averages a few numbers inside the messages of a channel, so that they take no round trip.

    x <- x - Q(x) + mean_w Q(x_w)

The numbers are not negative, and Q rounds down to one byte. Each worker keeps what it has not
sent, so the workers' sum stays as it is, and equal numbers do not change. Channels send through
the collectives of this module, which take a waiting rider along.
"""

from __future__ import annotations

import contextvars
import functools
import math
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jax_dsgd import collectives
from jax_dsgd._internal import costs, devices
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.exchange import _chunks

_BLOCK = 63  # The most numbers that share an exponent
_EXPONENT_BITS = 5  # A block spans 32 octaves. The other bits are the mantissa.


class Rider(NamedTuple):
  """The numbers that a channel averages beside its tree.

  Attributes:
    vectors: [devices, entries] each. Numbers of different sizes belong in different vectors.
    weight: [devices, 1], which is 1 if this worker counts, and else 0; None if all count.
    common: a further vector that becomes equal on all workers, so none keeps what it has not sent.
      Neighbors take its maximum, which unlike their mean is equal after a few exchanges.
  """

  vectors: list[jax.Array]
  weight: jax.Array | None
  common: jax.Array | None = None


class _Trip:
  """A rider while its channel is traced."""

  own: jax.Array  # Q(x) as [owners, blocks, entries]
  means: jax.Array
  starts: np.ndarray  # of each vector in these

  def __init__(self, rider: Rider, workers: int):
    self.rider, self.workers = rider, workers
    self.vectors = [x.ravel() for x in jax.tree.leaves(rider)]
    if rider.weight is not None:
      self.vectors = [rider.weight.ravel()[0] * x for x in self.vectors]
    self.phase = 'waits'
    self.nbytes, self.on_link = 0, 0.0
    self.senders = 1

  def encode(self, owners: int) -> jax.Array:
    """Returns Q(x) as bytes [owners, blocks, entries + 1]."""
    blocks, self.starts = _blocks(self.vectors, owners)
    codes = _encode(blocks, np.uint8)
    self.own = _decode(codes)
    return codes

  def send(
    self,
    kind: str,
    collective: Callable[[PyTree], PyTree],
    tree: PyTree,
    codes: jax.Array,
  ) -> tuple[PyTree, jax.Array]:
    """Moves codes in the buffer of a tree. Returns the tree that arrives, and the numbers."""
    rows = codes.reshape(len(codes), -1)
    rows = rows if kind == 'all-to-all' else rows[0]
    tree, arrived, nbytes = _in_buffer_of(collective, tree, rows)
    self.nbytes += nbytes
    self.on_link += costs.link_bytes(kind, nbytes, self.workers)
    return tree, _decode(arrived.reshape(-1, *codes.shape[1:]))

  def takes_maximum(self) -> np.ndarray:
    """Whether each number belongs to `common`, and travels between neighbors."""
    is_last = np.arange(self.own.size) >= self.starts[-1]
    return is_last & (self.rider.common is not None and self.senders > 1)

  def result(self) -> Rider:
    """Returns the rider after the exchange."""
    means = self.means.ravel()
    # Beside another worker's outlier, a mean can be too small to return. It then counts as unsent.
    own = jnp.where(means > 0, self.own.ravel(), 0)
    if self.rider.weight is not None:
      share = means[self.starts[len(self.rider.vectors)]]
      means /= jnp.where((share > 0) & ~self.takes_maximum(), share, 1)
    arrays, structure = jax.tree.flatten(self.rider)
    results = []
    for like, x, i in zip(arrays, self.vectors, self.starts, strict=True):
      rest = 0 if like is self.rider.common else x - own[i : i + x.size]
      results.append((rest + means[i : i + x.size]).reshape(like.shape))
    return structure.unflatten(results)


_trip = contextvars.ContextVar[_Trip | None]('trip', default=None)


def with_rider(send: Callable[..., Any], axis_name: str) -> Callable[..., Any]:
  """Returns a channel's `send` whose state is a `Rider` or (), and comes back averaged."""
  # Ray cannot pickle a closure that refers to `_trip`.
  return functools.partial(_send_with_rider, send, axis_name)


def _send_with_rider(
  send: Callable[..., Any],
  axis_name: str,
  tree: PyTree,
  rider: Any,
  key: Any,
  time: Any,
) -> Any:
  if not rider:
    return send(tree, (), key, time)
  trip = _Trip(rider, collectives.worker_count(axis_name))
  token = _trip.set(trip)
  try:
    sent = send(tree, (), key, time)
  finally:
    _trip.reset(token)
  if trip.phase == 'waits':  # All leaves are empty.
    return sent._replace(state=rider)
  on_link = sent.nbytes if sent.on_link is None else sent.on_link
  return sent._replace(
    state=collectives.vary(trip.result(), axis_name),
    nbytes=sent.nbytes + trip.nbytes,
    on_link=on_link + trip.on_link,
  )


def all_to_all(tree: PyTree, axis_name: str) -> PyTree:
  """Like that of `collectives`. A rider goes to its owners, and returns with the next gather."""
  move = functools.partial(collectives.all_to_all, axis_name=axis_name)
  trip = _trip.get()
  if trip is None or trip.phase != 'waits':
    return move(tree)
  tree, rows = trip.send('all-to-all', move, tree, trip.encode(trip.workers))
  trip.means = rows.mean(0, keepdims=True)
  trip.phase = 'returns'
  return tree


def gather(tree: PyTree, axis_name: str) -> PyTree:
  """Like that of `collectives`, with a rider that waits or returns."""
  move = functools.partial(collectives.gather, axis_name=axis_name)
  trip = _trip.get()
  if trip is None or trip.phase == 'arrived':
    return move(tree)
  if trip.phase == 'waits':
    tree, rows = trip.send('all-gather', move, tree, trip.encode(1))
    trip.means = rows.mean(0)
  else:
    # Nobody keeps the rounding error of the means, so these take two bytes.
    codes = _encode(trip.means, np.uint16)
    tree, trip.means = trip.send('all-gather', move, tree, codes)
  trip.phase = 'arrived'
  return tree


def permute(
  tree: PyTree, destinations: Iterable[int], axis_name: str
) -> PyTree:
  """Like that of `collectives`. A rider is averaged over this worker and all its neighbors."""

  def move(tree):
    return collectives.permute(tree, destinations, axis_name)

  trip = _trip.get()
  if trip is None:
    return move(tree)
  tree, rows = trip.send('collective-permute', move, tree, trip.encode(1))
  old = (trip.own if trip.senders == 1 else trip.means).ravel()
  trip.senders += 1
  mean = old + (rows.ravel() - old) / trip.senders
  largest = jnp.maximum(old, rows.ravel())
  trip.means = jnp.where(trip.takes_maximum(), largest, mean)
  trip.phase = 'arrived'
  return tree


def _in_buffer_of(
  collective: Callable[[PyTree], PyTree], tree: PyTree, codes: jax.Array
) -> tuple[PyTree, jax.Array, int]:
  """Sends codes [*rows, entries] as words of a tree. Also returns their bytes with padding."""
  *rows, count = codes.shape
  hosts = jax.tree.leaves(tree) or [codes]
  word = np.dtype(f'uint{8 * min(hosts, key=jnp.size).dtype.itemsize}')
  is_long = sum(x.size for x in hosts) >= _chunks.LONG * math.prod(rows)
  unit = max(
    word.itemsize * (_chunks.LANES if is_long else 1) // codes.itemsize, 1
  )
  words = jnp.pad(codes, [*((0, 0) for _ in rows), (0, -count % unit)])
  words = words.view(word)
  if isinstance(tree, jax.Array) and tree.dtype == word:
    # A long message keeps its shape, and would leave without the rider.
    axis, length = len(rows), tree.shape[len(rows)]
    words = words.reshape(*rows, -1, *tree.shape[axis + 1 :])
    both = collective(jnp.concatenate([tree, words], axis))
    tree, arrived = jnp.split(both, [length], axis + both.ndim - tree.ndim)
    arrived = arrived.reshape(*both.shape[: both.ndim - words.ndim + axis], -1)
  else:
    # The first leaves leave last, so the rider does not delay those that overlap.
    arrived, tree = collective((words, tree))
  return tree, arrived.view(codes.dtype)[..., :count], words.nbytes


def _blocks(vectors: list[jax.Array], owners: int) -> tuple[jax.Array, Any]:
  """Returns [owners, blocks, entries], and the start of each vector, which begins a block.

  What cannot be sent becomes 0.
  """
  sizes = np.array([x.size for x in vectors])

  def count(length):
    return -(-np.sum(-(-sizes // length)) // owners)

  length = min(range(1, _BLOCK + 1), key=lambda x: count(x) * (x + 1))
  padded = [jnp.pad(x, (0, -x.size % length)) for x in vectors]
  starts = np.cumsum([0, *(x.size for x in padded[:-1])])
  x = jnp.concatenate(padded)
  x = jnp.where((x > 0) & (x < jnp.inf), x, 0)
  x = jnp.pad(x, (0, owners * count(length) * length - x.size))
  return x.reshape(owners, -1, length), starts


@functools.partial(devices.unfused, static_argnums=1, cpu_only=True)
def _encode(blocks: jax.Array, dtype: Any) -> jax.Array:
  """Returns short floats, and after each block its largest exponent. Bytes are rounded down."""
  dropped = 23 + _EXPONENT_BITS - 8 * np.dtype(dtype).itemsize
  bits = blocks.view(jnp.int32) + (0 if dtype == np.uint8 else 1 << dropped - 1)
  top = bits.max(-1, keepdims=True) >> 23
  least = jnp.maximum(top + 1 - 2**_EXPONENT_BITS, 0) << 23
  levels = jnp.maximum(bits - least, 0) >> dropped
  return jnp.concatenate([levels, top], -1).astype(dtype)


def _decode(codes: jax.Array) -> jax.Array:
  dropped = 23 + _EXPONENT_BITS - 8 * codes.itemsize
  levels, top = codes[..., :-1].astype('int32'), codes[..., -1:].astype('int32')
  least = jnp.maximum(top + 1 - 2**_EXPONENT_BITS, 0) << 23
  bits = jnp.where(levels > 0, least + (levels << dropped), 0)
  return bits.view(jnp.float32)

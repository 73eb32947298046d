"""Sends several leaves as one vector, where each on its own would cost too much."""

from __future__ import annotations

import collections
from collections.abc import Callable, Hashable, Sequence
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jax_dsgd import collectives
from jax_dsgd._internal import costs, devices, leaves, shards
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.exchange import _chunks
from jax_dsgd.exchange._channels import Channel

# The entries of a short chunk. Its scale and padding take 40 bits, or 4 % at one bit per entry.
_SHORT_CHUNK = 1024
# The most entries of a pool, since a pool is a copy, and waits for its last gradient
_POOL = 1 << 22


class Pools(NamedTuple):
  """The leaves of a tree, sorted by their labels.

  Attributes:
    message: by label, a list of vectors if it is pooled. Otherwise the tree, with None in place
      of the leaves of other labels.
    restore: from a tree like the message to one like the original.
    sizes: by the name of a vector in the message, those of its leaves.
  """

  message: dict[str, PyTree]
  restore: Callable[[PyTree], PyTree]
  sizes: dict[str, tuple[int, ...]]


def by_label(
  tree: PyTree,
  labels: Sequence[str],
  is_pooled: Callable[[str], bool],
  kinds: Sequence[Hashable] = (),
) -> Pools:
  """Sorts the leaves of a tree by their labels, and joins those of some labels.

  A pool has successive leaves of one dtype that are sharded along the same axes, and that have
  equal entries in `kinds`. A large leaf stays alone.

  >>> tree = [jnp.ones(1), jnp.zeros((1, 2)), jnp.ones(3)]
  >>> pools = by_label(tree, ['a', 'a', 'b'], lambda label: label == 'a')
  >>> jax.tree.map(jnp.shape, pools.message), pools.sizes
  ({'a': [(3,)], 'b': [None, None, (3,)]}, {'a/0': (1, 2)})
  """
  arrays, structure = jax.tree.flatten(tree)
  axes = shards.axes_of_leaves(tree)
  groups: dict[str, list[list[int]]] = {x: [] for x in labels}
  last = {}
  for i, (label, x) in enumerate(zip(labels, arrays, strict=True)):
    is_alone = not is_pooled(label) or x.size >= _POOL // 4
    kind = i if is_alone else (label, x.dtype, axes[i], *kinds[i : i + 1])
    group, size = last.get(kind, (None, 0))
    if group is None or size + x.size > _POOL:
      group, size = [], 0
      groups[label].append(group)
    group.append(i)
    last[kind] = group, size + x.size

  def part(label):
    if is_pooled(label):
      pools = ([arrays[i] for i in group] for group in groups[label])
      return [jnp.concatenate([x.ravel() for x in pool]) for pool in pools]
    pairs = zip(labels, arrays, strict=True)
    return structure.unflatten([x if y == label else None for y, x in pairs])

  def restore(message):
    result = {}
    for label, members in groups.items():
      parts = jax.tree.leaves(message[label])
      for group, x in zip(members, parts, strict=True):
        lengths = [arrays[i].size for i in group]
        pieces = devices.split(x, lengths) if len(group) > 1 else [x]
        result.update(zip(group, pieces, strict=True))
    pieces = (result[i].reshape(x.shape) for i, x in enumerate(arrays))
    return structure.unflatten(pieces)

  sizes = {
    f'{label}/{k}': tuple(arrays[i].size for i in group)
    for label in filter(is_pooled, groups)
    for k, group in enumerate(groups[label])
  }
  return Pools({label: part(label) for label in groups}, restore, sizes)


def deal_short_pools(
  channel: Channel, label: str, *, axis_name: str
) -> Channel:
  """Wraps a two-phase channel, so that every chunk of a short pool gets entries of each leaf.

  Otherwise a small, sharp leaf would fill a chunk, and keep all of its own quantization noise.
  """

  def send(message, state, key, time):
    workers = collectives.worker_count(axis_name)
    stride = workers | 1  # An odd stride does not pick a column of a matrix.

    def interleaved(message, shape):
      def interleave(x):
        if x.size > 4 * _SHORT_CHUNK * workers or x.size < stride:
          return x
        first, rest = jnp.split(x, [x.size - x.size % stride])
        return jnp.concatenate([first.reshape(shape).T.ravel(), rest])

      return message | {label: list(map(interleave, message[label]))}

    if label not in message:
      return channel.send(message, state, key, time)
    sent = channel.send(interleaved(message, (-1, stride)), state, key, time)
    return sent.map(lambda message: interleaved(message, (stride, -1)))

  return Channel(channel.init, send)


def pool_small_leaves(
  channel: Channel,
  label: str | None = None,
  *,
  axis_name: str,
  short: int = _SHORT_CHUNK,
) -> Channel:
  """Wraps a two-phase channel without state, so that its bytes do not grow with the workers.

  If chunks are short on average, leaves with chunks below `short` entries are concatenated. Each
  is first divided by its mean magnitude over all workers, which takes an all-reduce
  of 4 bytes per leaf. So leaves keep their own scale, and a leaf of zeros stays zero.
  With a label, it changes only that part of a message of `by_label`.

  A mostly unused table has all its magnitude in a few chunks. Their signs would overshoot the
  other leaves in them, whose residuals would then grow without bound. So a leaf whose chunks
  have a mean magnitude s > 1.25 gets the magnitude 2 s - 1.5, in place of 1.

  Inside a worker, only leaves that are sharded along the same axes share a vector. Otherwise the
  copies of a replicated leaf would get the scales of different shards, and drift apart.
  """

  def part_of(message):
    return message if label is None else message.get(label)

  def with_part(message, part):
    return part if label is None else message | {label: part}

  def send(message, state, key, time):
    tree = part_of(message)
    workers = collectives.worker_count(axis_name)
    arrays, structure = jax.tree.flatten(leaves.at_least_float32(tree))
    sizes = np.array([x.size for x in arrays])
    axes = shards.axes_of_leaves(tree)
    by_axes = collections.defaultdict(list)
    for i in np.flatnonzero(sizes < short * workers).tolist():
      by_axes[axes[i]].append(i)
    groups = [x for x in by_axes.values() if len(x) > 1]
    if not groups or sizes.mean() >= short * workers / 2:
      return channel.send(message, state, key, time)

    # One vector for each group of small leaves, each about as large as its chunks.
    parts = [[arrays[i].ravel() for i in group] for group in groups]
    own_scales = jnp.concatenate([_scales(x, workers) for x in parts])
    scales = collectives.vary(
      collectives.mean(own_scales, axis_name), axis_name
    )
    scales = jnp.split(scales, np.cumsum(list(map(len, groups)))[:-1])
    small = {i for group in groups for i in group}
    large = [None if i in small else x for i, x in enumerate(arrays)]
    message = with_part(message, (large, *map(_joined, parts, scales)))
    sent = channel.send(message, state, key, time)

    def unpool(message):
      pooled = part_of(message)
      result = list(pooled[0])
      for group, pool, scale in zip(groups, pooled[1:], scales, strict=True):
        pieces = jnp.split(pool, np.cumsum(sizes[group])[:-1])
        for k, i in enumerate(group):
          piece = (scale[k] * pieces[k]).reshape(arrays[i].shape)
          result[i] = piece.astype(arrays[i].dtype)
      return with_part(message, structure.unflatten(result))

    return sent.map(unpool)._replace(
      nbytes=sent.nbytes + own_scales.nbytes,
      on_link=(sent.on_link or 0)
      + costs.link_bytes('all-reduce', own_scales.nbytes, workers),
    )

  return Channel(channel.init, send)


def _scales(parts: list[jax.Array], workers: int) -> jax.Array:
  """Returns this worker's scale of each leaf of a pool."""
  scales = jnp.stack([jnp.abs(x).mean() for x in parts])
  sizes = np.array([x.size for x in parts])
  around = _chunk_magnitudes(_joined(parts, scales), sizes, workers)
  return scales / jnp.maximum(2 * around - 1.5, 1)


def _joined(parts: list[jax.Array], scales: jax.Array) -> jax.Array:
  """Concatenates vectors, each divided by its scale."""
  divisors = jnp.where(scales > 0, scales, 1)
  return jnp.concatenate([x / divisors[k] for k, x in enumerate(parts)])


def _chunk_magnitudes(
  pool: jax.Array, sizes: np.ndarray, workers: int
) -> jax.Array:
  """Returns for each leaf of a pool the mean magnitude of the chunks that hold its entries."""
  length = _chunks.chunk_like(pool.shape, workers, 0).size
  padded = jnp.pad(jnp.abs(pool), (0, workers * length - pool.size))
  magnitudes = padded.reshape(workers, length).mean(1)

  # The entries that each leaf has in each chunk, [leaves, workers]
  ends = np.cumsum([0, *sizes])[:, None] - length * np.arange(workers)
  counts = np.diff(np.clip(ends, 0, length), axis=0)
  shares = np.float32(counts / np.maximum(sizes, 1)[:, None])
  return (shares * magnitudes[None]).sum(1)

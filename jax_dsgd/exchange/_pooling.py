"""Sends small leaves as one, where a chunk per leaf and worker would cost too much."""

from __future__ import annotations

import collections

import jax
import jax.numpy as jnp
import numpy as np

from jax_dsgd import collectives
from jax_dsgd._internal import costs, leaves, shards
from jax_dsgd.exchange import _chunks
from jax_dsgd.exchange._channels import Channel

# A chunk's scale and padding take about 40 bits. With one bit per entry, they are 4 %
# of a chunk of this many entries.
_SHORT_CHUNK = 1024


def pool_small_leaves(channel: Channel, *, axis_name: str) -> Channel:
  """Wraps a two-phase channel without state, so that its bytes do not grow with the workers.

  If chunks are short on average, the leaves with short chunks are concatenated. Each
  is first divided by its mean magnitude over all workers, which takes an all-reduce
  of 4 bytes per leaf. So leaves keep their own scale, and a leaf of zeros stays zero.

  A mostly unused table has all its magnitude in a few chunks. Their signs would overshoot the
  other leaves in them, whose residuals would then grow without bound. So a leaf whose chunks
  have a mean magnitude s > 1.25 gets the magnitude 2 s - 1.5, in place of 1.

  Inside a worker, only leaves that are sharded along the same axes share a vector. Otherwise the
  copies of a replicated leaf would get the scales of different shards, and drift apart.
  """

  def send(tree, state, key, time):
    workers = collectives.worker_count(axis_name)
    arrays, structure = jax.tree.flatten(leaves.at_least_float32(tree))
    sizes = np.array([x.size for x in arrays])
    axes = shards.axes_of_leaves(tree)
    by_axes = collections.defaultdict(list)
    for i in np.flatnonzero(sizes < _SHORT_CHUNK * workers).tolist():
      by_axes[axes[i]].append(i)
    groups = [x for x in by_axes.values() if len(x) > 1]
    if not groups or sizes.mean() >= _SHORT_CHUNK * workers / 2:
      return channel.send(tree, state, key, time)

    # One vector for each group of small leaves, each about as large as its chunks.
    parts = [[arrays[i].ravel() for i in group] for group in groups]
    own_scales = jnp.concatenate([_scales(x, workers) for x in parts])
    scales = collectives.vary(
      collectives.mean(own_scales, axis_name), axis_name
    )
    scales = jnp.split(scales, np.cumsum(list(map(len, groups)))[:-1])
    small = {i for group in groups for i in group}
    large = [None if i in small else x for i, x in enumerate(arrays)]
    sent = channel.send((large, *map(_joined, parts, scales)), state, key, time)

    def unpool(pooled):
      if pooled is None:
        return None
      result = list(pooled[0])
      for group, pool, scale in zip(groups, pooled[1:], scales, strict=True):
        pieces = jnp.split(pool, np.cumsum(sizes[group])[:-1])
        for k, i in enumerate(group):
          piece = (scale[k] * pieces[k]).reshape(arrays[i].shape)
          result[i] = piece.astype(arrays[i].dtype)
      return structure.unflatten(result)

    return sent._replace(
      own=unpool(sent.own),
      received=unpool(sent.received),
      lost=unpool(sent.lost),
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

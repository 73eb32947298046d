"""Sends small leaves as one, where a chunk per leaf and worker would cost too much."""

from __future__ import annotations

import jax
import jax.numpy as jnp
import numpy as np

from jax_dsgd import collectives
from jax_dsgd._internal import costs, leaves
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
  have a mean magnitude s > 2 gets the magnitude s - 1, in place of 1.
  """

  def send(tree, state, key, time):
    workers = collectives.worker_count(axis_name)
    arrays, structure = jax.tree.flatten(leaves.at_least_float32(tree))
    sizes = np.array([x.size for x in arrays])
    small = np.flatnonzero(sizes < _SHORT_CHUNK * workers)
    if len(small) < 2 or sizes.mean() >= _SHORT_CHUNK * workers / 2:
      return channel.send(tree, state, key, time)

    # One vector of the small leaves, each about as large as its chunks.
    parts = [arrays[i].ravel() for i in small]
    own_scales = jnp.stack([jnp.abs(arrays[i]).mean() for i in small])
    around = _chunk_magnitudes(
      _joined(parts, own_scales), sizes[small], workers
    )
    own_scales /= jnp.maximum(around - 1, 1)
    scales = collectives.vary(
      collectives.mean(own_scales, axis_name), axis_name
    )
    pool = _joined(parts, scales)
    large = [None if i in small else x for i, x in enumerate(arrays)]
    sent = channel.send((large, pool), state, key, time)

    def unpool(pooled):
      if pooled is None:
        return None
      result = list(pooled[0])
      pieces = jnp.split(pooled[1], np.cumsum(sizes[small])[:-1])
      for k, i in enumerate(small):
        piece = (scales[k] * pieces[k]).reshape(arrays[i].shape)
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

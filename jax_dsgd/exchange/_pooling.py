"""Sends small leaves as one, where a chunk per leaf and worker would cost too much."""

from __future__ import annotations

import jax
import jax.numpy as jnp
import numpy as np

from jax_dsgd import collectives
from jax_dsgd._internal import costs, leaves
from jax_dsgd.exchange._channels import Channel

# A chunk's scale and padding take about 40 bits. With one bit per entry, they are 4 %
# of a chunk of this many entries.
_SHORT_CHUNK = 1024


def pool_small_leaves(channel: Channel, *, axis_name: str) -> Channel:
  """Wraps a two-phase channel without state, so that its bytes do not grow with the workers.

  If chunks are short on average, the leaves with short chunks are concatenated. Each
  is first divided by its mean magnitude over all workers, which takes an all-reduce
  of 4 bytes per leaf. So leaves keep their own scale, and a leaf of zeros stays zero.
  """

  def send(tree, state, key, time):
    workers = collectives.worker_count(axis_name)
    arrays, structure = jax.tree.flatten(leaves.at_least_float32(tree))
    sizes = np.array([x.size for x in arrays])
    small = np.flatnonzero(sizes < _SHORT_CHUNK * workers)
    if len(small) < 2 or sizes.mean() >= _SHORT_CHUNK * workers / 2:
      return channel.send(tree, state, key, time)

    # One vector of the small leaves, each of magnitude 1.
    own_scales = jnp.stack([jnp.abs(arrays[i]).mean() for i in small])
    scales = collectives.vary(
      collectives.mean(own_scales, axis_name), axis_name
    )
    divisors = jnp.where(scales > 0, scales, 1)
    pool = jnp.concatenate(
      [arrays[i].ravel() / divisors[k] for k, i in enumerate(small)]
    )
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

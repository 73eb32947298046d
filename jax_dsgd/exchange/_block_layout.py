"""Cuts leaves into blocks, so that little is padded.

Every leaf starts a new block, and so has scales of its own. Of W workers, worker j owns the j-th
of W equal parts of each bucket. The layout depends on the sizes alone, and not on the platform.
"""

from __future__ import annotations

import dataclasses
import functools

import numpy as np

from jax_dsgd import collectives
from jax_dsgd._internal import devices

_LARGE = 1 << 15  # The least size of a leaf that is not joined with others
_MOST_PADDING = 1 / 256  # The most padding of a large leaf, as a share of it
# Each block length takes time to compile, so a further one must save this share of all bytes.
_LEAST_SAVING = 0.007
_LARGEST_JOIN = 1 << 24  # The most entries that are joined, which is a copy
_GPU_BUCKETS = 8  # GPUs cut a large model into about so many buckets.
# The least entries of a message on GPUs, since each costs its latency and kernels of its own
_LEAST_MESSAGE = 1 << 23


@dataclasses.dataclass(frozen=True)
class Bucket:
  """Leaves that are concatenated, and fill equally many blocks of each worker.

  Attributes:
    block: the entries per block.
    leaves: the leaves' indices, which are not compared, so that equal leaves share their traces.
    sizes: the leaves' numbers of entries.
    lengths: the leaves' numbers of entries with padding.
    parts: the number of parts of each leaf. The first parts of all leaves come first.
  """

  block: int
  leaves: tuple[int, ...] = dataclasses.field(compare=False)
  sizes: tuple[int, ...]
  lengths: tuple[int, ...]
  parts: int = 1


@functools.cache
def buckets_of(
  sizes: tuple[int, ...], workers: int, block: int, bits: int
) -> list[Bucket]:
  """Returns the buckets of leaves, for a code with so many bits per entry and this usual block.

  >>> found = buckets_of((60, 65536, 4000, 64), workers=2, block=512, bits=1)
  >>> [(x.block, x.leaves, x.lengths) for x in found]
  [(64, (0, 3), (64, 64)), (512, (2,), (4096,)), (512, (1,), (65536,))]
  """

  def is_alone(size):
    return size >= _LARGE and -size % (workers * block) <= _MOST_PADDING * size

  def bucket(length, members):
    own = tuple(sizes[i] for i in members)
    lengths = [x + -x % length for x in own]
    lengths[-1] += -sum(lengths) % (workers * length)
    return Bucket(length, tuple(members), own, tuple(lengths))

  alone = [bucket(block, [i]) for i, x in enumerate(sizes) if is_alone(x)]
  rest = {i: x for i, x in enumerate(sizes) if x and not is_alone(x)}

  # The other leaves take blocks of whole bytes, at most a quarter longer than the usual one.
  candidates = np.arange(0, 5 * block // 4 + 1, max(8 // bits, 1))[1:]
  price = _LEAST_SAVING * sum(sizes) * bits / 8 / workers
  prices = np.where((candidates == block) & bool(alone), 0, price)
  blocks = _best_blocks([*rest.values()], candidates, prices, workers, bits)
  joined = []
  for length in sorted(set(blocks.values())):
    members = np.array([i for i, x in rest.items() if blocks[x] == length])
    parts = np.cumsum([sizes[i] for i in members]) // _LARGEST_JOIN
    joined += [
      bucket(length, members[parts == k].tolist()) for k in np.unique(parts)
    ]
  return joined + alone


def messages_of(buckets: list[Bucket], workers: int) -> list[list[Bucket]]:
  """Returns the buckets of each message, sorted by their block length. No result depends on this.

  GPUs compile a few large buckets fastest, and send the last leaves during the backward pass.
  """
  share = sum(sum(x.lengths) for x in buckets) / _GPU_BUCKETS
  # Sites may have other devices than each other, and must agree on their messages.
  if devices.platform() == 'gpu' and collectives.cut_axis.value is None:
    buckets = _merged(buckets, workers, min(share, 4 * _LARGEST_JOIN))
  least = max(share, _LEAST_MESSAGE) if collectives.can_overlap() else np.inf
  messages: list[list[Bucket]] = []
  for x in reversed(buckets):
    if not messages or sum(sum(y.lengths) for y in messages[-1]) >= least:
      messages.append([])
    messages[-1].insert(0, x)
  return [sorted(x, key=lambda bucket: bucket.block) for x in messages]


def _merged(buckets: list[Bucket], workers: int, most: float) -> list[Bucket]:
  """Merges successive single leaves up to this length. Their blocks keep their owners."""
  merged = buckets[:1]
  for x in buckets[1:]:
    last = merged[-1]
    both = Bucket(
      x.block,
      last.leaves + x.leaves,
      last.sizes + x.sizes,
      last.lengths + x.lengths,
      workers,
    )
    are_single = not x.leaves[1:] and (last.parts > 1 or not last.leaves[1:])
    is_small = sum(both.lengths) <= most and max(both.sizes) < _LARGEST_JOIN
    can_merge = are_single and is_small and x.block == last.block
    merged[-1:] = [both] if can_merge else [last, x]
  return merged


def _best_blocks(
  sizes: list[int],
  candidates: np.ndarray,
  prices: np.ndarray,
  workers: int,
  bits: int,
) -> dict[int, int]:
  """Maps ranges of sizes to block lengths, with the least sum of a message's bytes and prices."""
  distinct, repeats = np.unique(np.array(sizes, int), return_counts=True)
  # rows[j, k] is the number of blocks of the j least sizes, with candidate k.
  rows = repeats[:, None] * -(-distinct[:, None] // candidates)
  rows = np.pad(rows.cumsum(0), ((1, 0), (0, 0)))
  row_bytes = candidates * bits // 8 + 2 * (bits < 16)

  # A dynamic program: blocks[j] is the best choice for the j least sizes, and costs[j] its cost.
  costs, blocks = [0.0], [[]]
  for j in range(1, len(rows)):
    totals = -((rows[:j] - rows[j]) // workers) * row_bytes + prices
    totals += np.array(costs)[:, None]
    i, k = np.unravel_index(totals.argmin(), totals.shape)
    costs.append(totals[i, k])
    blocks.append(blocks[i] + [int(candidates[k])] * (j - i))
  return dict(zip(distinct.tolist(), blocks[-1], strict=True))

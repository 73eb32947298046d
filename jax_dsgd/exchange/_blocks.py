"""The mean in two phases over blocks of entries.

Only payloads and short leaves are joined, and an owner averages the blocks of all leaves at once.
Each stage takes its offsets as operands, so that equal leaves share its kernels.
"""

from __future__ import annotations

import functools
import itertools
import types
from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jax_dsgd import collectives
from jax_dsgd._internal import custom_rules, devices, leaves
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.exchange import _block_layout, _chunks, _riders
from jax_dsgd.exchange._block_layout import Bucket
from jax_dsgd.exchange._channels import Channel, Delivery

Array = jax.Array
Payload = tuple[Array, ...]
_stage = functools.partial(devices.unfused, static_argnums=0, cpu_only=True)
_slice = functools.partial(
  jax.lax.dynamic_slice_in_dim, allow_negative_indices=False
)


class BlockCode(NamedTuple):
  """A quantizer of blocks. With fewer than 16 bits, each block has a scale of two bytes.

  Attributes:
    bits: the bits per entry.
    block: the usual number of entries per block.
    encode: from blocks [..., entries], and the number of entries before the padding in each, to
      a tuple of arrays [..., words].
    decode: from those arrays to the blocks, as [..., planes, entries / planes].
  """

  bits: int
  block: int
  encode: Callable[[Array, Array], Payload]
  decode: Callable[..., Array]


def two_phase_blocks_channel(code: BlockCode, *, axis_name: str) -> Channel:
  """R = the mean in two phases, in which each of W workers owns a W-th of the blocks.

      first phase    c_w = Q(p_w) goes to the owner, who computes m = mean_w c_w
      second phase   Q(m) goes to all workers

  An owner enters its own blocks unquantized, and loses W (m - Q(m)) in their place, so the errors
  of both phases reach the residuals. Every leaf starts a new block, so it has its own scales.
  """

  def send(tree, state, key, time):
    workers = collectives.worker_count(axis_name)
    arrays, structure = jax.tree.flatten(tree)
    if code.bits < 16:
      arrays = custom_rules.to_be_packed(arrays, f'{code.bits}-bit blocks')
    sizes = tuple(x.size for x in arrays)
    buckets = _block_layout.buckets_of(sizes, workers, code.block, code.bits)

    # Empty leaves are in no bucket, and stay as they are.
    means = list(arrays)
    lost = list(arrays)
    nbytes = 0
    arrived = None
    messages = _block_layout.messages_of(buckets, workers)
    for group in messages:
      # A rider needs all gradients, so it takes the last message.
      wire = _riders if group is messages[-1] else collectives
      results, arrived = _two_phases(
        code, group, arrays, arrived, wire, axis_name
      )
      nbytes += arrived.nbytes // workers
      for bucket, (mean, error) in zip(group, results, strict=True):
        _put_leaves(bucket, mean, means)
        _put_leaves(bucket, error, lost)
    return Delivery(
      own=structure.unflatten(map(jnp.subtract, arrays, lost)),
      received=structure.unflatten(means),
      state=state,
      nbytes=(workers + 1) * nbytes if workers > 1 else 0,
      on_link=2 * (workers - 1) * nbytes,
      lost=structure.unflatten(lost),
    )

  return Channel(lambda like: (), send)


def _two_phases(
  code: BlockCode,
  buckets: list[Bucket],
  arrays: list[Array],
  earlier: Array | None,
  wire: types.ModuleType,
  axis_name: str,
) -> tuple[list[tuple[Array, Array]], Array]:
  """Exchanges buckets in one message per phase, after an earlier message has arrived.

  Returns the mean and this worker's error in each bucket, and the message of the second phase.
  """
  workers = collectives.worker_count(axis_name)
  worker = collectives.worker_index(axis_name)
  indices = range(len(buckets))
  by_length = itertools.groupby(indices, lambda i: buckets[i].block)
  groups = [list(members) for _, members in by_length]
  if collectives.cut_axis.value is not None:
    # One of two sites owns half of the model, whose joined blocks would take much memory.
    groups = [[i] for i in indices]

  # The first phase: every worker sends each owner the payloads of its blocks. In both phases, a
  # group waits for the one before it, so that they share their temporary arrays.
  # A bucket's place is its group, its first block in the group, and its number of blocks.
  sent, lost, places = [], [], []
  for k, group in enumerate(groups):
    rows = [_rows(buckets[i], workers, arrays) for i in group]
    rows = devices.after(lost[-1:], rows)
    pairs = zip(group, rows, strict=True)
    parts = [_encode_bucket(code, buckets[i], x) for i, x in pairs]
    payload = jax.tree.map(lambda *x: jnp.concatenate(x, 1), *parts)
    sent.append(jax.lax.optimization_barrier(payload))
    starts = devices.starts_of([x.shape[1] for x in rows])
    for x, start in zip(rows, starts, strict=True):
      lost.append(_error(code, x, sent[k], start))
      places.append((k, start, x.shape[1]))
  shapes = tuple(jax.tree.map(leaves.shape_of, sent))
  message = devices.after(earlier, jax.vmap(_to_message)(sent))
  received = _from_messages(shapes, wire.all_to_all(message, axis_name))

  # Every owner averages its blocks, and keeps W times the error of its answer in their place.
  answers, errors = [], []
  for group, payloads in zip(groups, received, strict=True):
    counts = jnp.hstack([_counts(buckets[i], workers) for i in group])
    counts = _slice(counts, worker, 1, 0)
    own = jnp.hstack([_slice(lost[i], worker, 1, 0) for i in group])
    mean = _average(code, payloads, devices.after(errors[-1:], own), counts)
    mean = mean.reshape(*counts.shape, -1)
    answers.append(jax.lax.optimization_barrier(_encode(code, mean, counts)))
    errors.append(_error(code, mean, answers[-1], 0))
  for i, (k, start, count) in enumerate(places):
    own = workers * _slice(errors[k], start, count, 1)
    lost[i] = jax.lax.dynamic_update_slice_in_dim(
      lost[i], own, worker, 0, allow_negative_indices=False
    )

  # The second phase: every owner sends its answer to all workers.
  message = wire.gather(_to_message(answers), axis_name)
  received = collectives.vary(_from_messages(shapes, message), axis_name)
  means = [_decode(code, n, received[k], start) for k, start, n in places]
  return list(zip(means, lost, strict=True)), message


@_stage
def _encode(code: BlockCode, rows: Array, counts: Array) -> Payload:
  return code.encode(rows, counts)


@functools.partial(_stage, static_argnums=(0, 1))
def _encode_bucket(code: BlockCode, bucket: Bucket, rows: Array) -> Payload:
  return code.encode(rows, _counts(bucket, len(rows)))


@_stage
def _average(
  code: BlockCode, payloads: Payload, error: Array, counts: Array
) -> Array:
  """Averages the payloads of an owner's blocks, with its own error added. Padding stays 0."""
  workers = len(payloads[0])

  def add(i, total):
    return total + code.decode(*(_slice(x, i, 1, 0) for x in payloads))

  total = jax.lax.fori_loop(0, workers, add, error, unroll=min(workers, 8))
  places = np.arange(total[0, 0].size).reshape(1, 1, *total.shape[2:])
  return jnp.where(places < counts[..., None, None], total / workers, 0)


@_stage
def _error(
  code: BlockCode, rows: Array, joined: Payload, start: Array
) -> Array:
  """Returns the quantization error of blocks whose payload begins at row `start` of `joined`."""
  decoded = code.decode(*(_slice(x, start, rows.shape[1], 1) for x in joined))
  return rows.reshape(decoded.shape) - decoded


@functools.partial(_stage, static_argnums=(0, 1))
def _decode(
  code: BlockCode, count: int, joined: Payload, start: Array
) -> Array:
  return code.decode(*(_slice(x, start, count, 1) for x in joined))


def _rows(bucket: Bucket, workers: int, arrays: list[Array]) -> Array:
  """Returns the leaves of a bucket as blocks [owners, rows, entries]."""
  members = [arrays[i].astype(jnp.float32) for i in bucket.leaves]
  is_whole = bucket.lengths == bucket.sizes[:1]
  joined = members[0] if is_whole else _joined(bucket, members)
  return joined.reshape(workers, -1, bucket.block)


@functools.partial(devices.unfused, static_argnums=0)
def _joined(bucket: Bucket, members: list[Array]) -> Array:
  padded = (
    jnp.concatenate([x.ravel(), jnp.zeros(n - x.size, x.dtype)])
    for x, n in zip(members, bucket.lengths, strict=True)
  )
  return jnp.concatenate([x.reshape(bucket.parts, -1) for x in padded], 1)


def _put_leaves(bucket: Bucket, rows: Array, arrays: list[Array]) -> None:
  """Replaces the bucket's leaves in a list by those that these blocks hold."""
  rows = rows.reshape(bucket.parts, -1)
  parts = devices.split(rows, [x // bucket.parts for x in bucket.lengths], 1)
  for i, x in zip(bucket.leaves, parts, strict=True):
    x = x.ravel()[: arrays[i].size].reshape(arrays[i].shape)
    arrays[i] = x.astype(jnp.promote_types(arrays[i].dtype, x.dtype))


@functools.partial(jax.jit, static_argnums=(0, 1))
def _counts(bucket: Bucket, workers: int) -> Array:
  """Returns the number of entries before the padding in each block, [owners, rows]."""
  block, counts = bucket.block, []
  # Only short leaves take NumPy, since the counts of large ones would be a long constant.
  xp = np if bucket.parts == 1 < len(bucket.sizes) else jnp
  for size, length in zip(bucket.sizes, bucket.lengths, strict=True):
    place = xp.sign(size // block - xp.arange(length // block, dtype='int32'))
    counts.append((place * block + size % block).reshape(bucket.parts, -1))
  return jnp.asarray(xp.hstack(counts).clip(0, block)).reshape(workers, -1)


def _to_message(payloads: list[Payload]) -> Array:
  """Concatenates payloads as words of the first one's dtype."""
  arrays = jax.tree.leaves(payloads)
  return _chunks.in_lanes([x.ravel().view(arrays[0].dtype) for x in arrays])


@_stage
def _from_messages(shapes: PyTree, messages: Array) -> PyTree:
  """Cuts one message per worker into payloads of these shapes, [workers, rows, words]."""
  likes, structure = jax.tree.flatten(shapes)
  workers = len(messages)
  ends = np.cumsum([x.size * x.dtype.itemsize // workers for x in likes])
  parts = jnp.split(messages.reshape(workers, -1), ends // messages.itemsize, 1)
  pairs = zip(parts[:-1], likes, strict=True)
  return structure.unflatten(x.view(y.dtype).reshape(y.shape) for x, y in pairs)

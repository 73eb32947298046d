"""The output layer, and its cross entropy in chunks of tokens."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jax_dsgd._internal import devices
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.trainer.models import _layers

_LOGITS_PER_CHUNK = 2**26  # per worker and device: 268 MB
_KEPT_PER_CHUNK = 2**29  # gradients of logits in bfloat16: 1.07 GB


def logits(hidden: jax.Array, table: jax.Array) -> jax.Array:
  """Returns the float32 logits of hidden states [B, T, D] and an output layer [V, D]."""
  return _logits_of(hidden, _gathered(table, hidden))


def cross_entropy(
  hidden: jax.Array,
  table: jax.Array,
  targets: jax.Array,
  smoothing: float = 0.0,
) -> jax.Array:
  """Returns the loss of each target [B, T], holding one chunk of logits at a time.

  The backward pass recomputes each chunk, unless there is only one. In bfloat16 it keeps
  the gradients of the logits in that dtype, so its chunks are larger, and its products
  are in bfloat16. TPUs multiply float32 in that way already.
  """
  batch, length, width = hidden.shape
  if targets.shape != (batch, length):
    raise ValueError(
      f'targets must have the shape {(batch, length)} of the inputs, got {targets.shape}'
    )

  shards = _layers.batch_shards(hidden)
  tokens = batch * length // shards
  is_narrow = hidden.dtype == jnp.bfloat16 and devices.platform() != 'tpu'
  # A plan could not split the reduction of `_in_one_pass`.
  is_narrow &= not devices.is_planned.value
  most = _KEPT_PER_CHUNK if is_narrow else _LOGITS_PER_CHUNK
  chunks = _chunk_count(tokens * len(table), most)
  losses_of = _narrow_losses if is_narrow else _wide_losses
  if chunks == 1 and not is_narrow:
    return _losses(logits(hidden, table), targets, smoothing)

  # [devices, tokens, ...]
  x = hidden.reshape(shards, tokens, width)
  labels = targets.reshape(shards, tokens)
  if chunks == 1:
    losses = losses_of(x, _gathered(table, hidden), labels, smoothing)
    return losses.reshape(batch, length)

  # With one copy per device, gradients are summed over chunks in float32, and
  # over devices only once.
  whole = _gathered(table, hidden).astype(jnp.float32)
  tables = _layers.spread_batch(jnp.broadcast_to(whole, (shards, *table.shape)))

  @functools.partial(jax.checkpoint, prevent_cse=False)
  def of_chunk(x, labels):
    return losses_of(x, tables.astype(x.dtype), labels, smoothing)

  return _map_chunks(of_chunk, chunks, x, labels).reshape(batch, length)


def _chunk_count(entries: int, most: int) -> int:
  """Returns a power of two, which divides the usual batches without padding."""
  return 2 ** ((entries - 1) // most).bit_length()


def _map_chunks(
  function: Callable[..., PyTree], chunks: int, *arrays: jax.Array
) -> PyTree:
  """Maps a function over chunks of the tokens of arrays [devices, tokens, ...]."""
  if chunks == 1:
    return function(*arrays)
  shards, tokens = arrays[0].shape[:2]

  def cut(x):  # -> [chunks, devices, tokens / chunks, ...]
    x = jnp.pad(x, [(0, 0), (0, -tokens % chunks)] + [(0, 0)] * (x.ndim - 2))
    return x.reshape(shards, chunks, -1, *x.shape[2:]).swapaxes(0, 1)

  def join(x):
    return x.swapaxes(0, 1).reshape(shards, -1, *x.shape[3:])[:, :tokens]

  results = jax.lax.map(lambda x: function(*x), jax.tree.map(cut, arrays))
  return jax.tree.map(join, results)


def _wide_losses(
  x: jax.Array, table: jax.Array, targets: jax.Array, smoothing: float
) -> jax.Array:
  """Returns the losses of x [devices, tokens, D], for one table or one per device."""
  return _losses(_logits_of(x, table), targets, smoothing)


@functools.partial(jax.custom_jvp, nondiff_argnums=(3,))
def _narrow_losses(
  x: jax.Array, table: jax.Array, targets: jax.Array, smoothing: float
) -> jax.Array:
  """Like `_wide_losses`, with derivatives whose products are in the dtype of x."""
  return _in_parts(x, table, targets, smoothing)[0]


@_narrow_losses.defjvp
def _narrow_losses_jvp(
  smoothing: float, primals: tuple[Any, ...], tangents: tuple[Any, ...]
) -> tuple[jax.Array, jax.Array]:
  x, table, targets = primals
  x_tangent, table_tangent, _ = tangents

  losses, logit_grads = _in_parts(x, table, targets, smoothing)

  def through(table):
    return _layers.spread_batch(logit_grads @ table).astype(jnp.float32)

  change = through(table) * x_tangent + through(table_tangent) * x
  return losses, change.sum(-1)


def _in_parts(
  x: jax.Array, table: jax.Array, targets: jax.Array, smoothing: float
) -> tuple[jax.Array, jax.Array]:
  """Returns the losses, and the gradients of the logits in the dtype of x.

  The logits stay float32: those of GPT-2 are near -100, where bfloat16 has steps of 0.5.
  """
  size = table.shape[-2]

  def of_chunk(x, targets):
    logits = _logits_of(x, table)
    labels = (1 - smoothing) * jax.nn.one_hot(targets, size) + smoothing / size
    normalizer, expected = _in_one_pass(logits, labels * logits)
    gradients = jnp.exp(logits - normalizer[..., None]) - labels
    is_valid = (targets >= 0) & (targets < size)
    losses = jnp.where(is_valid, normalizer - expected, jnp.nan)
    return losses, gradients.astype(x.dtype)

  chunks = _chunk_count(x.shape[1] * size, _LOGITS_PER_CHUNK)
  return _map_chunks(of_chunk, chunks, x, targets)


def _in_one_pass(
  logits: jax.Array, terms: jax.Array
) -> tuple[jax.Array, jax.Array]:
  """Returns the logsumexp of logits and the sum of terms, by an online softmax."""

  def merge(a, b):  # of (maximum, sum of exp(logit - maximum), sum of terms)
    maximum = jnp.maximum(a[0], b[0])
    scaled = a[1] * jnp.exp(a[0] - maximum) + b[1] * jnp.exp(b[0] - maximum)
    return maximum, scaled, a[2] + b[2]

  start = jnp.finfo(jnp.float32).min, np.float32(0), np.float32(0)
  operands = logits, jnp.ones_like(logits), terms
  maximum, scaled, total = jax.lax.reduce(operands, start, merge, [2])
  return maximum + jnp.log(scaled), total


def _gathered(table: jax.Array, hidden: jax.Array) -> jax.Array:
  """Like `_layers.gather`. On GPUs its gradient is a reduce-scatter."""
  if devices.platform() != 'gpu' or _layers.batch_shards(hidden) == 1:
    return _layers.gather(table, hidden)
  return _whole(table.astype(hidden.dtype))


@jax.custom_jvp
def _whole(table: jax.Array) -> jax.Array:
  return jax.lax.with_sharding_constraint(table, jax.sharding.PartitionSpec())


# XLA would make a whole gradient by an all-reduce, and cut it only after a cast.
_whole.defjvps(lambda tangent, *_: tangent)


def _logits_of(hidden: jax.Array, table: jax.Array) -> jax.Array:
  subscripts = 'ntd,vd->ntv' if table.ndim == 2 else 'ntd,nvd->ntv'
  product = jnp.einsum(
    subscripts, hidden, table, preferred_element_type=jnp.float32
  )
  return _layers.spread_batch(product)


def _losses(
  logits: jax.Array, targets: jax.Array, smoothing: float
) -> jax.Array:
  """Returns the cross entropy; NaN for a target outside the vocabulary."""
  # A select fuses with its neighbors. The gradient of a gather is a scatter.
  is_target = jax.nn.one_hot(targets, logits.shape[-1], dtype=bool)
  expected = jnp.sum(logits, axis=-1, where=is_target)
  if smoothing:
    expected += smoothing * (jnp.mean(logits, axis=-1) - expected)
  is_valid = (targets >= 0) & (targets < logits.shape[-1])
  return jnp.where(
    is_valid, jax.nn.logsumexp(logits, axis=-1) - expected, jnp.nan
  )

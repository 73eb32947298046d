"""The output layer, and its cross entropy in chunks of tokens."""

from __future__ import annotations

import functools

import jax
import jax.numpy as jnp

from jax_dsgd._internal import devices
from jax_dsgd.trainer.models import _layers

_LOGITS_PER_CHUNK = 2**26  # per worker and device: 268 MB


def logits(hidden: jax.Array, table: jax.Array) -> jax.Array:
  """Returns the float32 logits of hidden states [B, T, D] and an output layer [V, D]."""
  return _product('btd,vd->btv', hidden, _gathered(table, hidden))


def cross_entropy(
  hidden: jax.Array,
  table: jax.Array,
  targets: jax.Array,
  smoothing: float = 0.0,
) -> jax.Array:
  """Returns the loss of each target [B, T], holding one chunk of logits at a time.

  The backward pass recomputes the logits of each chunk, unless there is only one.
  """
  batch, length, width = hidden.shape
  if targets.shape != (batch, length):
    raise ValueError(
      f'targets must have the shape {(batch, length)} of the inputs, got {targets.shape}'
    )

  shards = _layers.batch_shards(hidden)
  tokens = batch * length // shards
  # A power of two, which divides the usual batches without padding.
  chunks = 2 ** ((tokens * len(table) - 1) // _LOGITS_PER_CHUNK).bit_length()
  if chunks == 1:
    return _losses(logits(hidden, table), targets, smoothing)

  # With one copy per device, gradients are summed over chunks in float32, and
  # over devices only once.
  whole = _gathered(table, hidden).astype(jnp.float32)
  tables = _layers.spread_batch(jnp.broadcast_to(whole, (shards, *table.shape)))

  def cut(x, size):  # [B, T, size] -> [chunks, devices, tokens / chunks, size]
    x = x.reshape(shards, tokens, size)
    x = jnp.pad(x, [(0, 0), (0, -tokens % chunks), (0, 0)])
    return x.reshape(shards, chunks, -1, size).swapaxes(0, 1)

  @functools.partial(jax.checkpoint, prevent_cse=False)
  def of_chunk(chunk):
    x, labels = chunk
    product = _product('ntd,nvd->ntv', x, tables.astype(x.dtype))
    return _losses(product, labels[..., 0], smoothing)

  losses = jax.lax.map(of_chunk, (cut(hidden, width), cut(targets, 1)))
  losses = losses.swapaxes(0, 1).reshape(shards, -1)
  return losses[:, :tokens].reshape(batch, length)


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


def _product(subscripts: str, hidden: jax.Array, table: jax.Array) -> jax.Array:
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

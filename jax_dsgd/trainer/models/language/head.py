"""The output layer, and its cross entropy in chunks of positions."""

from __future__ import annotations

import jax
import jax.numpy as jnp

from jax_dsgd.trainer.models import _layers

_LOGITS_PER_CHUNK = 2**26  # per worker and device: 268 MB


def logits(hidden: jax.Array, table: jax.Array) -> jax.Array:
  """Returns the float32 logits of hidden states [B, T, D] and an output layer [V, D]."""
  product = jnp.einsum(
    'btd,vd->btv',
    hidden,
    table.astype(hidden.dtype),
    preferred_element_type=jnp.float32,
  )
  return _layers.spread_batch(product)


def cross_entropy(
  hidden: jax.Array,
  table: jax.Array,
  targets: jax.Array,
  smoothing: float = 0.0,
) -> jax.Array:
  """Returns the loss of each target [B, T], holding one chunk of logits at a time.

  The backward pass recomputes the logits of each chunk, unless there is only one.
  """
  batch, length, _ = hidden.shape
  if targets.shape != (batch, length):
    raise ValueError(
      f'targets must have the shape {(batch, length)} of the inputs, got {targets.shape}'
    )

  def of_chunk(chunk):
    hidden, targets = chunk
    return _losses(logits(hidden, table), targets, smoothing)

  # Chunks cut the positions, because the batch may be cut over devices.
  per_position = batch // _layers.batch_shards(hidden) * len(table)
  chunks = -(-length // max(_LOGITS_PER_CHUNK // per_position, 1))
  if chunks == 1:
    return of_chunk((hidden, targets))

  def cut(x):  # [B, T, ...] -> [chunks, B, T / chunks, ...]
    x = jnp.pad(x, [(0, 0), (0, -length % chunks), (0, 0)][: x.ndim])
    return x.reshape(batch, chunks, -1, *x.shape[2:]).swapaxes(0, 1)

  losses = jax.lax.map(
    jax.checkpoint(of_chunk, prevent_cse=False), (cut(hidden), cut(targets))
  )
  return losses.swapaxes(0, 1).reshape(batch, -1)[:, :length]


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

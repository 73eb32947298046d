"""Sums with random signs, from which workers estimate the norm of their mean gradient."""

from __future__ import annotations

import functools
import math
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jax_dsgd._internal import devices, shards
from jax_dsgd._internal.leaves import PyTree

_NORM_SUMS = 64
NORM_BYTES = 4 * (2 + _NORM_SUMS)  # of a `norm_message`


def norm_message(
  grads: PyTree, square: jax.Array, draw: jax.Array
) -> jax.Array:
  """Returns what the workers average for `square_of_mean`, given one's own squared norm."""
  sums = sketch(grads, _NORM_SUMS, draw)
  return jnp.hstack([square, jnp.sum(sums**2), sums])


def square_of_mean(mean: jax.Array) -> jax.Array:
  """Returns |mean_w s_w|^2 mean_w |g_w|^2 / mean_w |s_w|^2, given the mean `norm_message`."""
  has_sums = mean[1] > 0
  share = jnp.sum(mean[2:] ** 2) / jnp.where(has_sums, mean[1], 1)
  return mean[0] * jnp.where(has_sums, share, 1)


def sketch(tree: PyTree, count: int, draw: jax.Array) -> jax.Array:
  """Returns sums whose squares estimate a tree's squared norm. Each draw has new random signs."""
  sums = jnp.zeros(count, jnp.float32)
  start = draw.astype(jnp.uint32) * np.uint32(0x85EBCA6B)
  offset = 0
  for x in jax.tree.leaves(tree):
    of_leaf = signed_sums(count, x.astype('f4'), start + np.uint32(offset))
    sums += jnp.roll(of_leaf, offset % count)
    offset = (offset + x.size) % 2**32
  return sums


@functools.partial(devices.unfused, static_argnums=0, cpu_only=True)
def signed_sums(count: int, x: jax.Array, start: jax.Array) -> jax.Array:
  """Returns the sums of one leaf. A wide one is first summed by column, so its shards stay put."""
  if whole := shards.unsharded(x):
    on_auto_axes: Any = jax.sharding.auto_axes(
      functools.partial(signed_sums, count),
      axes=whole.mesh.explicit_axes,
      out_sharding=whole.spec,
    )
    return on_auto_axes(x, start)
  for axis in range(x.ndim):
    stride = np.uint32(math.prod(x.shape[axis + 1 :]) % 2**32)
    start += stride * jax.lax.broadcasted_iota(jnp.uint32, x.shape, axis)
  x = jnp.where(is_flipped(start), -x, x)
  if x.ndim and x.shape[-1] >= count:
    x = x.sum(range(x.ndim - 1))
  return jnp.pad(x.ravel(), (0, -x.size % count)).reshape(-1, count).sum(0)


def is_flipped(positions: jax.Array) -> jax.Array:
  """Returns a pseudo-random bit per position. A hash is much cheaper than a generator."""
  bits = positions * np.uint32(0x9E3779B1)
  bits = (bits ^ bits >> 15) * np.uint32(0x85EBCA6B)
  return bits >> 31 > 0


def rounded_at_random(x: jax.Array, dtype: Any, draw: jax.Array) -> jax.Array:
  """Casts to bfloat16 without bias, so that small increments count. Other dtypes round as usual."""
  if dtype != jnp.bfloat16:
    return x.astype(dtype)
  x = jax.lax.stop_gradient(x).astype(jnp.float32)
  # The noise is a hash of the value and the draw, so it needs no key, and no shard's position.
  bits = x.view(jnp.uint32)
  noise = (bits + draw.astype(jnp.uint32) * np.uint32(0x9E3779B1)) * np.uint32(
    0x85EBCA6B
  )
  noise = (noise ^ noise >> 15) * np.uint32(0xC2B2AE35) >> 16
  upper = ((bits + noise) >> 16).astype(jnp.uint16).view(dtype)
  return jnp.where(jnp.isfinite(x), upper, x.astype(dtype))

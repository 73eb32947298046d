"""The network of the learned optimizer, applied to the features of one leaf."""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jax_dsgd import collectives
from jax_dsgd._internal import leaves
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.learned import _features, _theta

# How many entries go through the network at a time. On a CPU, what it computes
# of them then stays in the cache.
_BLOCK = 2**20
_BLOCK_ON_CPU = 2**13
# All workers must take the same step, also on unlike accelerators.
_matmul = functools.partial(jnp.matmul, precision='highest')


def step(
  theta: PyTree,
  sent: jax.Array,
  x: jax.Array,
  accumulators: _features.Accumulators,
  time: jax.Array,
) -> jax.Array:
  """Returns the step of a leaf.

  Args:
    theta: the weights.
    sent: the pseudo-gradients [n, ...]: of each worker, or their mean.
    x: the parameters [...].
    accumulators: those after the mean of these displacements.
    time: from `_features.time_features`.
  """
  mean_rows = _features.mean_rows(accumulators)
  mean_sent = _features.mean_over_workers(sent)[None]

  def features(sent, mean_sent, x, accumulators):
    deltas = -leaves.at_least_float32(sent)
    x = leaves.at_least_float32(x)
    return _features.features(deltas, -mean_sent, x[0], accumulators, mean_rows)

  leaf = (sent, mean_sent, x[None], accumulators)
  kernels, bias = _first_layer(theta, features(*leaf), time)

  def step_of_block(*block):
    return _apply(theta, kernels, bias, features(*block))

  factor = min(1, _theta.scales_of(theta).fan_in / _theta.fan_in_of(x)) ** 0.5
  return factor * _in_blocks(step_of_block, leaf, x.shape)


def _first_layer(
  theta: PyTree, groups: Sequence[jax.Array], time: jax.Array
) -> tuple[list[jax.Array], jax.Array]:
  """Returns the first layer for the features of a leaf before they are normalized.

  Each feature is divided by its root mean square over the leaf, and those of
  time are equal for all entries. So the former become a part of the kernel, and
  the latter of the bias.

  Returns:
    The kernel of each group of features [features, 32], and the bias [32].
  """
  ends = np.cumsum([len(group) for group in groups])
  *kernels, time_kernel = jnp.split(theta['layer_0']['kernel'], ends)
  scaled = []
  for kernel, group in zip(kernels, groups, strict=True):
    mean_square = jnp.mean(group**2, tuple(range(1, group.ndim)))
    scaled.append(kernel * jax.lax.rsqrt(1e-5 + mean_square)[:, None])
  return scaled, theta['layer_0']['bias'] + _matmul(time, time_kernel)


def _apply(
  theta: PyTree,
  kernels: Sequence[jax.Array],
  bias: jax.Array,
  groups: Sequence[jax.Array],
) -> jax.Array:
  """Returns the steps of some entries [...], from their features."""
  # Features that are constant along an axis are multiplied before they are
  # repeated along it.
  by_shape: dict[tuple[int, ...], list[int]] = {}
  for i, group in enumerate(groups):
    by_shape.setdefault(group.shape[1:], []).append(i)
  hidden = bias.reshape(-1, *[1] * (groups[0].ndim - 1))
  for members in by_shape.values():
    kernel = jnp.concatenate([kernels[i] for i in members])
    inputs = jnp.concatenate([groups[i] for i in members])
    hidden += jnp.tensordot(kernel, inputs, (0, 0), precision='highest')

  shape = hidden.shape[1:]
  hidden = jax.nn.relu(hidden).reshape(len(hidden), -1)
  hidden = jax.nn.relu(_dense(theta['layer_1'], hidden))
  direction, size = _dense(theta['layer_2'], hidden)
  scales = _theta.scales_of(theta)
  return (-scales.step * direction * jnp.exp(scales.size * size)).reshape(shape)


def _dense(layer: PyTree, x: jax.Array) -> jax.Array:
  """Applies a layer to columns, [inputs, entries] -> [outputs, entries]."""
  return _matmul(layer['kernel'].T, x) + layer['bias'][:, None]


def _in_blocks(
  function: Callable[..., jax.Array], leaf: PyTree, shape: tuple[int, ...]
) -> jax.Array:
  """Applies a function to one block of a leaf after another, and joins the results.

  Args:
    function: from the arrays of a block to its results, one per entry.
    leaf: arrays [k, ...], with the leaf's size or 1 in all axes but the first.
    shape: that of the leaf.
  """
  if math.prod(shape) <= _BLOCK_ON_CPU:
    return function(*leaf)
  return jax.lax.platform_dependent(
    *leaf,
    cpu=functools.partial(_loop, function, shape, _BLOCK_ON_CPU),
    default=functools.partial(_loop, function, shape, _BLOCK),
  )


def _loop(
  function: Callable[..., jax.Array],
  shape: tuple[int, ...],
  entries: int,
  *leaf: Any,
) -> jax.Array:
  """Does the same with so many entries per block."""
  # The outer one of the two largest axes is cut, so that blocks are long pieces
  # of memory.
  axis = int(min(np.argsort(shape)[-2:]))
  size = max(1, entries * shape[axis] // math.prod(shape))
  if size >= shape[axis]:
    return function(*leaf)

  def cut(x, i):
    if x.shape[axis + 1] == 1:
      return x
    return jax.lax.dynamic_slice_in_dim(x, i * size, size, axis + 1)

  def body(i, result):
    # The last slices begin earlier if they would not fit, and overlap others.
    block = jax.tree.map(lambda x: cut(x, i), leaf)
    return jax.lax.dynamic_update_slice_in_dim(
      result, function(*block), i * size, axis
    )

  # Steps have the type of the features: float32 or wider.
  dtype = jnp.result_type(jnp.float32, *jax.tree.leaves(leaf))
  start = collectives.vary_like_any(jnp.zeros(shape, dtype), leaf)
  return jax.lax.fori_loop(0, -(-shape[axis] // size), body, start)

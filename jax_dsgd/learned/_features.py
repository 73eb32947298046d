"""What the learned optimizer knows about each parameter: 27 features and the displacements."""

from __future__ import annotations

import functools
from collections.abc import Mapping
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jax_dsgd._internal import leaves

# The decays before meta-training
DECAYS = {
  'momentum': (0.9, 0.99, 0.999),
  'square': (0.999,),
  'factored': (0.9, 0.99, 0.999),
}
TIME_SCALES = (1, 3, 10, 30, 100, 300, 1000, 3000, 1e4, 3e4, 1e5)
FEATURES = 27  # besides the displacements
# Inputs besides the displacements
OTHER_INPUTS = FEATURES + len(TIME_SCALES)


class Accumulators(NamedTuple):
  """Moving averages of the mean displacement of one leaf.

  The last two factor the second moment, as Adafactor does. Of the leaf's two
  largest dimensions, `rows` has size 1 in the largest, and `columns` in the
  second. Leaves with fewer than two dimensions have the whole second moment in
  both.

  Attributes:
    momentum: with three decays, [3, ...].
    square: of the squares, [1, ...].
    rows: of the squares' means over the largest dimension, [3, ...].
    columns: of the squares' means over the second largest, [3, ...].
  """

  momentum: jax.Array
  square: jax.Array
  rows: jax.Array
  columns: jax.Array


def new_accumulators(x: jax.Array) -> Accumulators:
  """Returns zeros for a leaf, in float32 or wider."""
  zeros = jnp.zeros_like(x[None], jnp.promote_types(x.dtype, jnp.float32))
  largest, second = _factored_axes(x.shape)
  three = jnp.concatenate([zeros] * 3)
  return Accumulators(
    momentum=three,
    square=zeros,
    rows=three.mean(largest, keepdims=True),
    columns=three.mean(second, keepdims=True),
  )


def accumulate(
  old: Accumulators, delta: jax.Array, offsets: Mapping[str, jax.Array]
) -> Accumulators:
  """Returns the accumulators after one more mean displacement, without bias correction.

      m <- d m + (1 - d) delta,   d = 1 - (1 - d_0) exp(10 offset)

  Args:
    old: the accumulators before.
    delta: the mean displacement [...].
    offsets: the meta-learned offsets of the decays, by the names of `DECAYS`.
  """
  largest, second = _factored_axes(delta.shape)
  delta = delta[None]
  square = delta**2

  def average(old, new, name, clipped=True):
    # 1 - d, which is more precise than d.
    initial = jnp.array([1 - decay for decay in DECAYS[name]])
    share = initial * jnp.exp(10 * offsets[name])
    share = jnp.clip(share, 0, 1) if clipped else share
    share = share.reshape(-1, *[1] * (delta.ndim - 1)).astype(old.dtype)
    return (1 - share) * old + share * new

  row = jnp.mean(square + 1e-30, largest, keepdims=True)
  column = jnp.mean(square + 1e-30, second, keepdims=True)
  return Accumulators(
    momentum=average(old.momentum, delta, 'momentum', clipped=False),
    square=average(old.square, square, 'square'),
    rows=average(old.rows, row, 'factored'),
    columns=average(old.columns, column, 'factored'),
  )


def features(
  deltas: jax.Array,
  delta: jax.Array,
  x: jax.Array,
  accumulators: Accumulators,
  mean_rows: jax.Array,
) -> list[jax.Array]:
  """Returns the features of a leaf or of a part of it, before they are normalized.

  Args:
    deltas: the displacements [n, ...]: of each worker, or their mean.
    delta: their mean [1, ...].
    x: the parameters [...].
    accumulators: those after this mean.
    mean_rows: from `mean_rows` of the whole leaf.

  Returns:
    Groups of features, n + 27 in all. Each group is [features, ...], with size 1
    in the axes along which it does not change.
  """
  momentum, square, rows, columns = accumulators
  scale = jax.lax.rsqrt(square + 1e-6)
  return [
    deltas,
    x[None],
    # Momentum, alone and divided by the second moment, as in Adam.
    momentum,
    square,
    momentum * scale,
    scale,
    # The same with a factored second moment, as in Adafactor.
    _factored(delta, accumulators, mean_rows, 1e-9),
    rows,
    columns,
    jax.lax.rsqrt(rows + 1e-8),
    jax.lax.rsqrt(columns + 1e-8),
    _factored(momentum, accumulators, mean_rows, 1e-6),
  ]


def mean_over_workers(x: jax.Array) -> jax.Array:
  """Returns the mean over the first axis, in float32 or wider.

  It adds one row after another. On a CPU, XLA's reduction over the first axis
  takes about as long as the network.
  """
  first, *others = leaves.at_least_float32(x)
  return functools.reduce(jnp.add, others, first) / len(x)


def mean_rows(accumulators: Accumulators) -> jax.Array:
  """Returns the means of a leaf's `rows`, [3, ...] with size 1 in all other axes."""
  _, second = _factored_axes(accumulators.momentum.shape[1:])
  return accumulators.rows.mean(second, keepdims=True)


def time_features(count: jax.Array) -> jax.Array:
  """Returns how many rounds there were on several scales, [11] in (-1, 1)."""
  return jnp.tanh(count / jnp.array(TIME_SCALES, jnp.float32) - 1)


def _factored(
  values: jax.Array,
  accumulators: Accumulators,
  mean_rows: jax.Array,
  epsilon: float,
) -> jax.Array:
  """Divides values by the root of the factored second moment, [3, ...].

  Args:
    values: [1, ...] or [3, ...].
    accumulators: those of the same entries.
    mean_rows: from `mean_rows` of the whole leaf.
    epsilon: added to the second moment of a leaf that is not factored.
  """
  _, _, rows, columns = accumulators
  if values.ndim < 3:
    return values * _safe_rsqrt(rows + epsilon)
  share = rows / (mean_rows + 1e-9)
  return values * _safe_rsqrt(share) * _safe_rsqrt(columns)


def _safe_rsqrt(x: jax.Array) -> jax.Array:
  return jax.lax.rsqrt(jnp.maximum(x, 1e-9))


def _factored_axes(
  shape: tuple[int, ...],
) -> tuple[tuple[int, ...], tuple[int, ...]]:
  """Returns the largest and the second largest axis of a leaf, behind one more axis.

  Both are () for leaves with fewer than two dimensions.
  """
  if len(shape) < 2:
    return (), ()
  *_, second, largest = np.argsort(shape, kind='stable') + 1
  return (int(largest),), (int(second),)

"""Gives every worker's second moments the workers' mean of each row and of each column.

The mean of the steps m_w / sqrt(v_w) is linear in the gradients only if all workers divide by the
same v. Otherwise a worker that has not met a word has a tiny v for it, and pushes it down by full
steps. The *margins* of v are its means along its two longest axes, or a vector itself. Each
exchange averages the next part of all margins, and each worker fits its own v to the result.
"""

from __future__ import annotations

import functools
from collections.abc import Sequence

import jax
import jax.numpy as jnp
import numpy as np

from jax_dsgd._internal import devices
from jax_dsgd._internal.optimizers.introspection import SecondMoment
from jax_dsgd.transforms._methods import sampling
from jax_dsgd.transforms._methods.recipe import Recipe


def _axes(shape: tuple[int, ...]) -> list[tuple[int, ...]]:
  """Returns the axes along which each margin is a mean."""
  long = [i for i in np.argsort(shape, kind='stable')[-2:] if shape[i] > 1]
  return [(int(i),) for i in long] if len(long) == 2 else [()]


def _margin_shapes(shape: tuple[int, ...]) -> list[tuple[int, ...]]:
  return [
    tuple(1 if i in axes else n for i, n in enumerate(shape))
    for axes in _axes(shape)
  ]


def part_size(
  shapes: Sequence[tuple[int, ...]], size: int, period: int, recipe: Recipe
) -> int:
  """Returns the margins in each exchange, for moments of these shapes and so many parameters."""
  total = sum(int(np.prod(y)) for x in shapes for y in _margin_shapes(x))
  spacing = recipe.entries_per_margin / min(period, recipe.margin_period) 
  most = max(size / spacing, recipe.least_margins * min(period, recipe.margin_period))
  return -(-total // int(np.ceil(total / most)))


def margins(
  moments: Sequence[SecondMoment], arrays: dict[int, jax.Array], part: int
) -> jax.Array:
  """Returns all margins, in units of a squared gradient, as [parts, part]."""
  found = [x.unit * y for x in moments for y in _margins(arrays[x.index], x.power)]
  joined = jax.lax.stop_gradient(jnp.concatenate(found))
  return jnp.pad(joined, (0, -joined.size % part)).reshape(-1, part)


@functools.partial(devices.unfused, static_argnums=1)
def _margins(v: jax.Array, power: int) -> list[jax.Array]:
  squares = v.astype(jnp.float32) ** power
  means = [squares.mean(axes) for axes in _axes(v.shape)]
  return [sampling.replicated(x).ravel() for x in means]


def fit(
  moments: Sequence[SecondMoment],
  arrays: dict[int, jax.Array],
  own: jax.Array,
  targets: jax.Array,
  recipe: Recipe,
) -> dict[int, jax.Array]:
  """Returns the arrays in which the moments have other margins."""
  sizes = [
    sum(int(np.prod(y)) for y in _margin_shapes(arrays[x.index].shape))
    for x in moments
  ]
  both = jnp.stack([own.ravel(), targets.ravel()])[:, : sum(sizes)]
  arrays = dict(arrays)
  for moment, pair in zip(moments, devices.split(both, sizes, 1), strict=True):
    v = arrays[moment.index]
    arrays[moment.index], factor = _fitted(v, pair / moment.unit, moment.power, recipe.margin_growth)
    if (i := moment.center) is not None:
      # A centered moment must stay above the square of its center.
      arrays[i] = (jnp.minimum(factor, 1) * arrays[i]).astype(arrays[i].dtype)
  return arrays


@functools.partial(jax.jit, static_argnums=2)
def _fitted(
  v: jax.Array, pair: jax.Array, power: int, growth: float
) -> tuple[jax.Array, jax.Array]:
  """Returns v with the margins `pair[1]` in place of `pair[0]`, and the factor of its entries."""
  shapes = _margin_shapes(v.shape)
  parts = jnp.split(pair, [int(np.prod(shapes[0]))], 1)
  factors, fills, profiles = [], [], []
  for shape, part in zip(shapes, parts, strict=False):
    own, target = part.reshape(2, *shape)
    is_known = (own > 0) & (own < jnp.inf)
    ratio = jnp.where(is_known, target / own, 1)
    factors.append(jnp.minimum(ratio, growth))
    fills.append(jnp.where(target > growth * own, target - growth * own, 0))
    profiles.append(jnp.sqrt(target))
  factor, fill = factors[0], fills[0]
  if len(shapes) == 2:
    # An entry whose row and column have the same excess is corrected only once.
    factor = jnp.clip(
      jnp.multiply(*factors), jnp.minimum(*factors), jnp.maximum(*factors)
    )
    spread = []
    for own_fill, other, axes in zip(fills, profiles[::-1], _axes(v.shape), strict=True):
      mean = other.mean(axes, keepdims=True)
      spread.append(own_fill * jnp.where((mean > 0) & (mean < jnp.inf), other / mean, 1))
    fill = jnp.maximum(*spread)
  fitted = factor * v.astype(jnp.float32) ** power + fill
  return (fitted if power == 1 else jnp.sqrt(fitted)).astype(v.dtype), factor

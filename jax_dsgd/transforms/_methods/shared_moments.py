"""Gives every worker's second moments the workers' mean of each row and of each column.

The mean of the steps m_w / sqrt(v_w) is linear in the gradients only if all workers divide by the
same v. Otherwise a worker that has not met a word has a tiny v for it, and pushes it down by full
steps. The *margins* of v are its means along its two longest axes, or a vector itself. Each
exchange averages the next part of all margins, and each worker fits its own v to the result.

Two properties bound the harm of a fit. Entries that are small within their row and column stay so,
whatever block they form. An outlier raises the rows or the columns that it touches, not both.
"""

from __future__ import annotations

import collections
import functools
import math
from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jax_dsgd._internal import devices, shards
from jax_dsgd._internal.optimizers.introspection import SecondMoment
from jax_dsgd.transforms._methods.recipe import Recipe

Shape = tuple[int, ...]
Arrays = dict[int, jax.Array]  # by their place in the optimizer's state

_LEAST_MARGIN = 1e-35  # It gives zeros an even profile.
_slice = functools.partial(
  jax.lax.dynamic_slice_in_dim, allow_negative_indices=False
)


def part_size(
  shapes: Sequence[Shape], size: float, period: int, recipe: Recipe
) -> int:
  """Returns the margins in each exchange, for moments of these shapes and so many parameters.

  >>> [part_size([(100, 100)], 10_000, period, Recipe()) for period in (1, 8)]
  [40, 100]
  """
  total = sum(map(_count, shapes))
  least, most = (size / x for x in recipe.entries_per_margin)
  part = max(
    min(total / recipe.margin_steps, most), least, recipe.least_margins
  )
  part *= min(period, recipe.margin_period)
  return math.ceil(total / math.ceil(total / part))


def margins(
  moments: Sequence[SecondMoment], arrays: Arrays, part: int
) -> jax.Array:
  """Returns all margins as [parts, part]. They are free of the bias of a worker's step count."""
  parts = []
  for group in _alike(moments):
    stacked = jnp.stack([_margins(arrays[x.index], x.power) for x in group])
    parts.append((_units(group)[:, None] * stacked).ravel())
  return jax.lax.stop_gradient(_in_parts(parts, part))


def levels(moments: Sequence[SecondMoment], margins: jax.Array) -> jax.Array:
  """Returns the squared mean root of each axis's margins, as [matrices, 2].

  Of the two axes of a matrix, an outlier touches less of the one with the lower level.
  """
  return _by_axis(moments, margins)[..., 0] ** 2


def is_accepted(
  moments: Sequence[SecondMoment],
  margins: jax.Array,
  mean_levels: jax.Array,
  recipe: Recipe,
) -> jax.Array:
  """Whether this worker takes the mean of each of its margins.

  While the workers' levels differ, the axis with the higher one waits for the other. The rows of a
  sparse table wait until this worker has met them, since it knows nothing of their entries before.
  """
  own = _by_axis(moments, margins)
  ratios = mean_levels / own[..., 0] ** 2
  differs = jnp.maximum(ratios, 1 / ratios) > recipe.margin_growth
  waits = differs & (mean_levels > mean_levels[:, ::-1])
  waits |= own[..., 1] > recipe.unmet_share
  found = []
  for group in _alike(moments):
    sizes = _margin_sizes(group[0].shape)
    own = np.zeros((len(group), 1), bool)
    if len(sizes) == 2:
      own, waits = jnp.split(waits, [len(group)])
    is_first = jnp.arange(sum(sizes))[None] < sizes[0]
    found.append(~jnp.where(is_first, own[:, :1], own[:, -1:]).ravel())
  return _in_parts(found, margins.shape[1])


def fit(
  moments: Sequence[SecondMoment],
  arrays: Arrays,
  own: jax.Array,
  targets: jax.Array,
  recipe: Recipe,
) -> Arrays:
  """Returns the arrays in which the moments have the margins `targets` in place of `own`.

      v <- min(factor v + rest profile, ratio v),   ratio = target / own
      factor = min(ratio, growth);   rest = max(target - growth own, 0)

  The rest stands for gradients that only other workers have met. The profile is the other margin
  over its mean, so the rest of a row goes to the columns that have met such gradients. A
  negated target only serves as a profile.
  """
  ratios = targets / own
  ratios = jnp.where((ratios >= 0) & (own < jnp.inf), ratios, 1)
  rests = jnp.fmax(targets - recipe.margin_growth * own, 0)
  sizes = jnp.where(targets < jnp.inf, abs(targets), 0) + _LEAST_MARGIN
  terms = shards.replicated(jnp.stack([ratios, rests, sizes]).reshape(3, -1))

  arrays, groups, growth = dict(arrays), _alike(moments), recipe.margin_growth
  counts = [len(x) * _count(x[0].shape) for x in groups]
  for group, first in zip(groups, devices.starts_of(counts), strict=True):
    shape, units = group[0].shape, _units(group)
    stacked = _with_profiles(shape, terms, first, units)
    for x, row in zip(group, devices.starts_of([1] * len(group)), strict=True):
      own = _row(stacked, row)
      arrays[x.index] = _fitted(arrays[x.index], own, x.power, growth)
      if x.center is not None:
        # A centered moment must stay above the square of its center.
        mean = arrays[x.center]
        center = jnp.minimum(_factor(_split(shape, own[0]), growth), 1)
        arrays[x.center] = (center * mean).astype(mean.dtype)
  return arrays


def _alike(moments: Sequence[SecondMoment]) -> list[list[SecondMoment]]:
  """Groups the moments by shape. Their margins follow each other, and are computed together."""
  groups = collections.defaultdict(list)
  for x in moments:
    groups[x.shape].append(x)
  return list(groups.values())


def _by_axis(moments: Sequence[SecondMoment], margins: jax.Array) -> jax.Array:
  """Returns the margins' mean root and share of zeros, as [matrices, axes, 2]."""
  rest = jnp.stack([jnp.sqrt(margins), margins == 0]).reshape(2, -1)
  found = [jnp.zeros((2, 0, 2), jnp.float32)]
  for group in _alike(moments):
    sizes = _margin_sizes(group[0].shape)
    own, rest = jnp.split(rest, [len(group) * sum(sizes)], 1)
    if len(sizes) == 2:
      axes = jax.lax.split(own.reshape(2, len(group), -1), sizes, 2)
      found.append(jnp.stack([x.mean(2) for x in axes], 2))
  return jnp.concatenate(found, 1).transpose(1, 2, 0)


def _in_parts(vectors: list[jax.Array], part: int) -> jax.Array:
  joined = jnp.concatenate(vectors)
  return jnp.pad(joined, (0, -joined.size % part)).reshape(-1, part)


def _units(group: list[SecondMoment]) -> jax.Array:
  return jnp.stack([x.unit for x in group])


def _margins(v: jax.Array, power: int) -> jax.Array:
  """Returns the margins of one moment as a vector."""
  is_vector = _axes(v.shape) == [()]
  return (_means if is_vector else _unfused_means)(v, power)


def _means(v: jax.Array, power: int) -> jax.Array:
  squares = v.astype(jnp.float32) ** power
  means = [squares.mean(axes) if axes else squares for axes in _axes(v.shape)]
  return jnp.concatenate([shards.replicated(x).ravel() for x in means])


_unfused_means = devices.unfused(_means, static_argnums=1)


@functools.partial(devices.unfused, static_argnums=0, cpu_only=True)
def _with_profiles(
  shape: Shape, terms: jax.Array, first: Any, units: jax.Array
) -> jax.Array:
  """Returns the ratios, rests and profiles of equal moments, as [3, moments, margins]."""
  terms = _slice(terms, first, len(units) * _count(shape), axis=1)
  ratios, rests, sizes = terms.reshape(3, len(units), -1)

  def profiles(sizes):
    pairs = zip(_split(shape, sizes), _axes(shape)[::-1], strict=True)
    return jnp.hstack(
      [(x / x.mean(axes, keepdims=True)).ravel() for x, axes in pairs]
    )

  parts = ratios, rests / units[:, None], jax.vmap(profiles)(sizes)
  return shards.replicated(jnp.stack(parts))


@functools.partial(devices.unfused, cpu_only=True)
def _row(stacked: jax.Array, index: Any) -> jax.Array:
  """Returns the terms of one moment. A CPU does not vectorize a kernel that looks them up."""
  return _slice(stacked, index, 1, axis=1)[:, 0]


def _split(shape: Shape, joined: jax.Array) -> list[jax.Array]:
  """Cuts a vector into the margins of a moment."""
  parts = jax.lax.split(joined, _margin_sizes(shape))
  return list(map(jnp.reshape, parts, _margin_shapes(shape)))


def _factor(ratios: list[jax.Array], growth: float) -> jax.Array:
  """Returns each entry's factor. An excess of both its row and its column counts once."""
  factors = [jnp.minimum(x, growth) for x in ratios]
  if len(factors) == 1:
    return factors[0]
  bounds = jnp.minimum(*factors), jnp.maximum(*factors)
  return jnp.clip(factors[0] * factors[1], *bounds)


@functools.partial(jax.jit, static_argnums=(2, 3))
def _fitted(
  v: jax.Array, terms: jax.Array, power: int, growth: float
) -> jax.Array:
  """Returns the new moment in one call. A site would compute its parts early, and store them."""
  ratios, rests, profiles = (_split(v.shape, x) for x in terms)
  factor, rest = _factor(ratios, growth), rests[0]
  squares = v.astype(jnp.float32) ** power
  if len(ratios) == 2:
    rest = jnp.maximum(rests[0] * profiles[1], rests[1] * profiles[0])
    # A row of zeros has no bound, since this product is NaN.
    most = (jnp.maximum(*ratios) - factor) * jax.lax.stop_gradient(squares)
    rest = jnp.minimum(rest, jnp.where(jnp.isnan(most), jnp.inf, most))
  squares = factor * squares + rest
  return (squares if power == 1 else jnp.sqrt(squares)).astype(v.dtype)


def _axes(shape: Shape) -> list[tuple[int, ...]]:
  """Returns the axes along which each margin is a mean."""
  longest = np.argsort(shape, kind='stable')[-2:].tolist()
  is_matrix = len(shape) > 1 and shape[longest[0]] > 1
  return [(i,) for i in longest] if is_matrix else [()]


def _margin_shapes(shape: Shape) -> list[Shape]:
  return [
    tuple(1 if i in axes else n for i, n in enumerate(shape))
    for axes in _axes(shape)
  ]


def _margin_sizes(shape: Shape) -> list[int]:
  return list(map(math.prod, _margin_shapes(shape)))


def _count(shape: Shape) -> int:
  return sum(_margin_sizes(shape))

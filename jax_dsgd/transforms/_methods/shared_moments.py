"""Gives every worker's second moments the workers' mean of each row and of each column.

The mean of the steps m_w / sqrt(v_w) is linear in the gradients only if all workers divide by the
same v. Otherwise a worker that has not met a word has a tiny v for it, and pushes it down by full
steps. The *margins* of v are its means along its two longest axes, or a vector itself. Each
exchange averages the next part of all margins, and each worker fits its own v to the result.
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

_LEAST_ROOT = (
  1e-25  # Below any root of a float32, it gives zeros an even profile.
)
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
  joined = jnp.concatenate(parts)
  joined = jnp.pad(joined, (0, -joined.size % part))
  return jax.lax.stop_gradient(joined.reshape(-1, part))


def fit(
  moments: Sequence[SecondMoment],
  arrays: Arrays,
  own: jax.Array,
  targets: jax.Array,
  recipe: Recipe,
) -> Arrays:
  """Returns the arrays in which the moments have the margins `targets` in place of `own`.

      v <- factor v + rest profile
      factor = min(target / own, growth);   rest = max(target - growth own, 0)

  The rest stands for gradients that only other workers have met. This worker's own entries say
  little about those, and may be 0, so the profile is the root of the other margin, over its mean.
  """
  growth = recipe.margin_growth
  factors = jnp.minimum(_ratio(targets, own), growth)
  rests = jnp.fmax(targets - growth * own, 0)
  roots = jnp.where(targets < jnp.inf, jnp.sqrt(targets), 0) + _LEAST_ROOT
  terms = shards.replicated(jnp.stack([factors, rests, roots]).reshape(3, -1))

  arrays, groups = dict(arrays), _alike(moments)
  counts = [len(x) * _count(x[0].shape) for x in groups]
  for group, first in zip(groups, devices.starts_of(counts), strict=True):
    shape, units = group[0].shape, _units(group)
    stacked = _with_profiles(shape, terms, first, units)
    for x, row in zip(group, devices.starts_of([1] * len(group)), strict=True):
      own = _row(stacked, row)
      arrays[x.index] = _fitted(arrays[x.index], own, x.power)
      if x.center is not None:
        # A centered moment must stay above the square of its center.
        center = jnp.minimum(_by_entry(shape, own)[0], 1) * arrays[x.center]
        arrays[x.center] = center.astype(arrays[x.center].dtype)
  return arrays


def _alike(moments: Sequence[SecondMoment]) -> list[list[SecondMoment]]:
  """Groups the moments by shape. Their margins follow each other, and are computed together."""
  groups = collections.defaultdict(list)
  for x in moments:
    groups[x.shape].append(x)
  return list(groups.values())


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
  """Returns the factors, rests and profiles of equal moments, as [3, moments, margins]."""
  terms = _slice(terms, first, len(units) * _count(shape), axis=1)
  factors, rests, roots = terms.reshape(3, len(units), -1)

  def profiles(roots):
    pairs = zip(_split(shape, roots), _axes(shape)[::-1], strict=True)
    return jnp.hstack(
      [(x / x.mean(axes, keepdims=True)).ravel() for x, axes in pairs]
    )

  parts = factors, rests / units[:, None], jax.vmap(profiles)(roots)
  return shards.replicated(jnp.stack(parts))


@functools.partial(devices.unfused, cpu_only=True)
def _row(stacked: jax.Array, index: Any) -> jax.Array:
  """Returns the terms of one moment. A CPU does not vectorize a kernel that looks them up."""
  return _slice(stacked, index, 1, axis=1)[:, 0]


def _split(shape: Shape, joined: jax.Array) -> list[jax.Array]:
  """Cuts a vector into the margins of a moment."""
  shapes = _margin_shapes(shape)
  parts = jax.lax.split(joined, list(map(math.prod, shapes)))
  return list(map(jnp.reshape, parts, shapes))


def _by_entry(shape: Shape, terms: jax.Array) -> tuple[jax.Array, jax.Array]:
  """Returns each entry's factor and rest. An excess of both its row and its column counts once."""
  factors, rests, profiles = (_split(shape, x) for x in terms)
  if len(factors) == 1:
    return factors[0], rests[0]
  bounds = jnp.minimum(*factors), jnp.maximum(*factors)
  rest = jnp.maximum(rests[0] * profiles[1], rests[1] * profiles[0])
  return jnp.clip(factors[0] * factors[1], *bounds), rest


@functools.partial(jax.jit, static_argnums=2)
def _fitted(v: jax.Array, terms: jax.Array, power: int) -> jax.Array:
  """Returns the new moment in one call. A site would compute its parts early, and store them."""
  factor, rest = _by_entry(v.shape, terms)
  squares = factor * v.astype(jnp.float32) ** power + rest
  return (squares if power == 1 else jnp.sqrt(squares)).astype(v.dtype)


def _ratio(x: jax.Array, y: Any) -> jax.Array:
  """Returns x / y, or 1 where y is 0 or not finite."""
  return jnp.where((y > 0) & (y < jnp.inf), x / y, 1)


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


def _count(shape: Shape) -> int:
  return sum(map(math.prod, _margin_shapes(shape)))

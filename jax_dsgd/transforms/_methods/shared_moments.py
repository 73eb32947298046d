"""Gives every worker's second moments the workers' mean of each row and of each column.

The mean of the steps m_w / sqrt(v_w) is linear in the gradients only if all workers divide by the
same v. Otherwise a worker that has not met a word has a tiny v for it, and pushes it down by full
steps. The *margins* of v are its means along its two longest axes, or a vector itself. Each
exchange averages the next part of all margins, and each worker fits its own v to the result.
"""

from __future__ import annotations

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
  joined = jnp.concatenate(
    [x.unit * _margins(arrays[x.index], x.power) for x in moments]
  )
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
  growth, counts = recipe.margin_growth, [_count(x.shape) for x in moments]
  factors = jnp.minimum(_ratio(targets, own), growth)
  rests = jnp.fmax(targets - growth * own, 0)
  terms = jnp.stack([factors, rests, jnp.sqrt(targets)]).reshape(3, -1)
  terms = shards.replicated(terms[:, : sum(counts)])
  by_moment = devices.split(terms, counts, 1)
  arrays = dict(arrays)
  for x, terms in zip(moments, by_moment, strict=True):
    by_margin = _by_margin(x.shape, shards.replicated(terms), x.unit)
    arrays[x.index] = _fitted(arrays[x.index], by_margin, x.power)
    if x.center is not None:
      # A centered moment must stay above the square of its center.
      center = jnp.minimum(_combined(*by_margin)[0], 1) * arrays[x.center]
      arrays[x.center] = center.astype(arrays[x.center].dtype)
  return arrays


@functools.partial(devices.unfused, static_argnums=1)
def _margins(v: jax.Array, power: int) -> jax.Array:
  squares = v.astype(jnp.float32) ** power
  means = [squares.mean(axes) for axes in _axes(v.shape)]
  return jnp.concatenate([shards.replicated(x).ravel() for x in means])


@functools.partial(devices.unfused, static_argnums=0, cpu_only=True)
def _by_margin(
  shape: Shape, terms: jax.Array, unit: jax.Array
) -> list[list[jax.Array]]:
  """Returns the factor, the rest and the profile of each margin of one moment."""
  shapes = _margin_shapes(shape)
  parts = jnp.split(terms, [math.prod(shapes[0])], 1)
  found = []
  for part, own, axes in zip(parts, shapes, _axes(shape)[::-1], strict=False):
    factor, rest, root = part.reshape(3, *own)
    profile = _ratio(root, root.mean(axes, keepdims=True))
    found.append([factor, rest / unit, profile])
  return found


def _combined(
  first: list[jax.Array], second: list[jax.Array] | None = None
) -> tuple[jax.Array, jax.Array]:
  """Returns each entry's factor and rest. An excess of both its row and its column counts once."""
  if second is None:
    return first[0], first[1]
  factors, rests, profiles = zip(first, second, strict=True)
  bounds = jnp.minimum(*factors), jnp.maximum(*factors)
  rest = jnp.maximum(rests[0] * profiles[1], rests[1] * profiles[0])
  return jnp.clip(factors[0] * factors[1], *bounds), rest


@functools.partial(jax.jit, static_argnums=2)
def _fitted(
  v: jax.Array, by_margin: list[list[jax.Array]], power: int
) -> jax.Array:
  """Returns the new moment in one call. A site would compute its parts early, and store them."""
  factor, rest = _combined(*by_margin)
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

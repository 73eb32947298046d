"""Which parts of a model are sent at which steps of a round. Private to the library.

A *stacked* leaf holds one parameter of all scanned layers. Fragments treat each
of its layers as a leaf: layer 3 of 'blocks/kernel' is named 'blocks/kernel/3'.
"""

from __future__ import annotations

import dataclasses
import fnmatch
import itertools
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import jax
import jax.numpy as jnp

from jax_dsgd._internal import checks, leaves
from jax_dsgd._internal.leaves import PyTree

# Patterns of paths; a mapping also gives the layer axis, which is otherwise 0.
Stacked = str | Sequence[str] | Mapping[str, int]


class Timing(NamedTuple):
  """The schedule of a transform with local steps."""

  period: int
  delay: int
  phases: frozenset[int]  # the steps (from 0) after which something is sent


@jax.tree_util.register_static
@dataclasses.dataclass(frozen=True, eq=False)
class RoundStep:
  """What `runtime.one_round` and the transforms inside it tell each other while tracing.

  Attributes:
    step: the step of the round, from 0.
    first: the step at which a call begins.
    timings: each transform adds its own.
  """

  step: int
  first: int
  timings: set[Timing] = dataclasses.field(default_factory=set)


class Part(NamedTuple):
  """The smallest part of a fragment: a leaf, or one layer of a stacked leaf."""

  leaf: str
  shape: jax.ShapeDtypeStruct
  layer: int | None = None
  depth: int = 1  # the number of layers of the leaf

  @property
  def name(self) -> str:
    """The name of the leaf, followed by the layer if there is one."""
    if self.layer is None:
      return self.leaf
    return f'{self.leaf}/{self.layer}' if self.leaf else str(self.layer)


def layer_axes(where: str, tree: PyTree, stacked: Stacked) -> dict[str, int]:
  """Returns the layer axis of each stacked leaf by name; the first match counts.

  Raises:
    ValueError: a pattern that matches no leaf, or a leaf without that axis.
  """
  patterns = [stacked] if isinstance(stacked, str) else stacked
  if not isinstance(patterns, Sequence | Mapping) or not all(
    isinstance(pattern, str) for pattern in patterns
  ):
    raise ValueError(
      f"{where}: stacked must be patterns of paths, such as 'blocks/*', got {stacked!r}"
    )
  if leaves.is_placeholder(tree):
    return {}
  shapes = {part.leaf: part.shape.shape for part in parts(tree, {})}
  axes = {}
  for pattern in patterns:
    axis = stacked[pattern] if isinstance(stacked, Mapping) else 0
    axis = checks.integer(f'{where}: stacked[{pattern!r}]', axis, at_least=0)
    names = [name for name in shapes if fnmatch.fnmatchcase(name, pattern)]
    if not names:
      raise ValueError(
        f'{where}: stacked must match a leaf, such as one of {list(shapes)[:4]}, got {pattern!r}'
      )
    for name in names:
      if axes.setdefault(name, axis) >= len(shapes[name]):
        raise ValueError(
          f'{where}: stacked leaf {name!r} must have an axis {axis}, got shape {shapes[name]}'
        )
  return axes


def parts(tree: PyTree, axes: Mapping[str, int]) -> list[Part]:
  """Returns the parts of a model, in the order that they would have in a list of layers.

  >>> tree = {'a': jnp.ones(2), 'b': jnp.ones(2), 'c': jnp.ones(2)}
  >>> [part.name for part in parts(tree, {'a': 0, 'b': 0})]
  ['a/0', 'b/0', 'a/1', 'b/1', 'c']
  """
  by_leaf = []
  for path, x in jax.tree_util.tree_leaves_with_path(tree):
    name = leaves.leaf_name(path)
    if name not in axes:
      by_leaf.append(Part(leaf=name, shape=leaves.shape_of(x)))
      continue
    sizes = list(x.shape)
    depth = sizes.pop(axes[name])
    shape = jax.ShapeDtypeStruct(sizes, x.dtype)
    by_leaf += [
      Part(leaf=name, shape=shape, layer=i, depth=depth) for i in range(depth)
    ]
  return [
    part
    for _, run in itertools.groupby(by_leaf, lambda part: part.layer is None)
    for part in sorted(run, key=lambda part: part.layer or 0)
  ]


def by_size(model: Sequence[Part], count: int) -> dict[str, int]:
  """Returns the fragment of each part by name, so that all are of nearly equal size.

  The largest part comes first, and each goes to the fragment that is smallest so far.

  >>> by_size(parts({'a': jnp.ones(1), 'b': jnp.ones(3), 'c': jnp.ones(2)}, {}), 2)
  {'b': 0, 'c': 1, 'a': 1}
  """
  totals = [0] * count
  fragments = {}
  for part in sorted(model, key=lambda part: -part.shape.size):
    smallest = totals.index(min(totals))
    totals[smallest] += part.shape.size
    fragments[part.name] = smallest
  return fragments


def unstack(tree: PyTree, axes: Mapping[str, int]) -> dict[str, jax.Array]:
  """Returns the values of all parts by name."""
  values = {}
  for path, x in jax.tree_util.tree_leaves_with_path(tree):
    name = leaves.leaf_name(path)
    layers = jnp.unstack(x, axis=axes[name]) if name in axes else [x]
    for part, layer in zip(parts({name: x}, axes), layers, strict=True):
      values[part.name] = layer
  return values


def restack(values: PyTree, tree: PyTree, axes: Mapping[str, int]) -> PyTree:
  """Returns the tree with new values for some or all parts: undoes `unstack`."""

  def replace(path, x):
    name = leaves.leaf_name(path)
    if name not in axes:
      return values.get(name, x)
    layers = unstack({name: x}, axes)
    return jnp.stack([values.get(*item) for item in layers.items()], axes[name])

  return jax.tree.map_with_path(replace, tree)

"""Reduces a tree to a few hundred numbers, in the same way on all workers."""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jax_dsgd._internal import shards, sketches
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.transforms._methods.recipe import DEFAULT, Recipe


def sample_entries(
  tree: PyTree, recipe: Recipe = DEFAULT, seed: int = 0
) -> jax.Array:
  """Returns about `recipe.samples` entries of a tree, the same ones on all workers."""
  return joined(sample_parts(tree, recipe, seed))


def sample_parts(tree: PyTree, recipe: Recipe, seed: int = 0) -> PyTree:
  """Returns each leaf's part of `sample_entries`; None for a leaf without one."""
  rng = np.random.default_rng(seed)

  def part(x, count, _):
    places = rng.choice(x.size, count, replace=False)
    entries = x.at[np.unravel_index(places, x.shape)]
    return entries.get(out_sharding=shards.unsharded(x)).astype(jnp.float32)

  return _map_sampled(part, tree, recipe)


def joined(parts: PyTree) -> jax.Array:
  """Returns the parts of all leaves as one vector."""
  return jnp.concatenate(jax.tree.leaves(parts) or [jnp.zeros(0, jnp.float32)])


def partial_sums(tree: PyTree, recipe: Recipe) -> PyTree:
  """Returns each leaf's part of `random_sums`; None for a leaf without one."""
  return _map_sampled(_partial_sums, tree, recipe)


def random_sums(partial: PyTree) -> jax.Array:
  """Mixes `partial_sums` into as many sums, each of all entries of one leaf, with random signs.

  A sum of only some entries would mostly miss a leaf's few large ones, as in a tied table.
  """
  parts = jax.tree.leaves(partial)
  leaf = np.repeat(range(len(parts)), [x.size for x in parts])
  signs = np.random.default_rng(0).choice(
    np.array([-1, 1], 'f4'), (leaf.size,) * 2
  )
  return joined(parts) @ (signs * (leaf[:, None] == leaf))


def _partial_sums(x: jax.Array, count: int, index: int) -> jax.Array:
  """Returns `count` sums with random signs, such that each entry is in one of them."""
  x = x.astype(jnp.float32)
  # A wide leaf is first summed along an axis, so that its shards stay put. GPUs sum along a later
  # axis within the optimizer's kernel, so the last long one is taken.
  if x.size >= count * max(x.shape):
    axis = x.ndim - 1 - int(np.argmax(np.minimum(x.shape[::-1], 1024)))
    others = [i for i in range(x.ndim) if i != axis]
    x = (jnp.expand_dims(_flips(x.shape[axis], index), others) * x).sum(axis)
  flat = _flips(x.size, index) * shards.replicated(x).ravel()
  return jnp.pad(flat, (0, -x.size % count)).reshape(-1, count).sum(0)


def _flips(size: int, index: int) -> jax.Array:
  """Returns random signs that differ by leaf. With equal signs, XLA would fuse all the sums."""
  positions = jnp.arange(size, dtype=jnp.uint32) + np.uint32(index)
  return jnp.where(sketches.is_flipped(positions), np.float32(-1), 1)


def _map_sampled(
  function: Callable[[jax.Array, int, int], Any], tree: PyTree, recipe: Recipe
) -> PyTree:
  """Calls a function with each leaf that enters a sample, its entries there, and its rank."""
  arrays, structure = jax.tree.flatten(jax.tree.map(jnp.atleast_1d, tree))
  counts, ranks = sample_counts(arrays, recipe), itertools.count()
  return structure.unflatten(
    function(x, count, next(ranks)) if count else None
    for x, count in zip(arrays, counts, strict=True)
  )


def sample_counts(tree: PyTree, recipe: Recipe) -> list[int]:
  """Returns how many entries of each leaf enter a sample. A few leaves stand for all."""
  shapes = [x.shape for x in jax.tree.leaves(tree)]
  sizes = np.array([math.prod(x) for x in shapes], int)
  few = recipe.sampled_leaves
  weights = _weights(shapes, recipe)
  if np.count_nonzero(weights) > few:
    # The leaves at even quantiles of the weights are chosen, in the order of their sizes.
    order = np.argsort(sizes, kind='stable')
    quantiles = (np.arange(few) + 0.5) / few * weights.sum()
    chosen = order[np.searchsorted(weights[order].cumsum(), quantiles)]
    shares = np.bincount(chosen, minlength=len(sizes)) * weights.sum() / few
    counts = np.minimum(_counts(shares, recipe), sizes)
    # A sample of a few tiny leaves would be too noisy.
    if counts.sum() >= recipe.samples / 2:
      return counts.tolist()
  return _counts(weights, recipe).tolist()


def stored_length(tree: PyTree, recipe: Recipe) -> int:
  """Returns the length of the sample in a stored state, which counts all leaves as sampled."""
  weights = _weights([x.shape for x in jax.tree.leaves(tree)], recipe)
  return int(_counts(weights, recipe).sum())


def _counts(weights: np.ndarray, recipe: Recipe) -> np.ndarray:
  share = recipe.samples / max(weights.sum(), recipe.samples)
  return np.ceil(weights * share).astype(int)


def _weights(shapes: list[tuple[int, ...]], recipe: Recipe) -> np.ndarray:
  """Returns each leaf's weight, its capped size. Of equal large leaves, a few stand for all."""
  large, few = recipe.large_leaf, recipe.equal_leaves
  weights = np.array([min(math.prod(x), large) for x in shapes], float)
  for shape in set(shapes):
    equal = np.flatnonzero([x == shape for x in shapes])
    if math.prod(shape) > large and len(equal) > few:
      chosen = np.linspace(0, len(equal) - 1, few).astype(int)
      weights[equal] = 0
      weights[equal[chosen]] = large * len(equal) / few
  return weights

"""Reduces a tree to a few hundred numbers, in the same way on all workers."""

from __future__ import annotations

import math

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
  rng = np.random.default_rng(seed)
  parts = []
  for x, count in _sampled_leaves(tree, recipe):
    entries = np.unravel_index(
      rng.choice(x.size, count, replace=False), x.shape
    )
    parts.append(
      x.at[entries].get(out_sharding=shards.unsharded(x)).astype(jnp.float32)
    )
  return jnp.concatenate(parts or [jnp.zeros(0, jnp.float32)])


def random_sums(tree: PyTree, recipe: Recipe = DEFAULT) -> jax.Array:
  """Returns about `recipe.samples` sums, each of all entries of one leaf, with random signs.

  A sum of only some entries would mostly miss a leaf's few large ones, as in a tied table.
  """
  chosen = _sampled_leaves(tree, recipe)
  parts = [_partial_sums(x, count, i) for i, (x, count) in enumerate(chosen)]
  leaf = np.repeat(range(len(parts)), [x.size for x in parts])
  signs = np.random.default_rng(0).choice(
    np.array([-1, 1], 'f4'), (leaf.size,) * 2
  )
  partial = jnp.concatenate(parts or [jnp.zeros(0, jnp.float32)])
  return partial @ (signs * (leaf[:, None] == leaf))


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


def _sampled_leaves(
  tree: PyTree, recipe: Recipe
) -> list[tuple[jax.Array, int]]:
  """Returns the leaves that enter a sample, each with its number of entries there."""
  arrays = [jnp.atleast_1d(x) for x in jax.tree.leaves(tree)]
  pairs = zip(arrays, sample_counts(arrays, recipe), strict=True)
  return [(x, count) for x, count in pairs if count]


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

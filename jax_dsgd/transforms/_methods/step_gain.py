"""Gives the mean of the workers' normalized steps the length of a dense step."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jax_dsgd import collectives, compressors, exchange, ledger
from jax_dsgd._internal import leaves
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd._internal.optimizers.introspection import LeafTraits
from jax_dsgd.transforms._methods.recipe import DEFAULT, Recipe

_signs = leaves.cached(lambda count: compressors.scaled_blocks(2, block=count))


class AgreementState(NamedTuple):
  """What the gain is measured from."""

  # The moving average of the share of opposite signs: 0.5 for independent workers
  disagreement: jax.Array
  bytes_sent: jax.Array  # see `ledger.bytes_sent`

  optimizer_fields = ()  # See `checkpoint.from_dense`


def init_agreement(params: PyTree) -> AgreementState:
  """Returns the state of workers that agree."""
  state = AgreementState(
    disagreement=jnp.zeros((), jnp.float32), bytes_sent=ledger.new_meter()
  )
  return collectives.vary_like_any(state, params)


def scale_steps(steps: PyTree, traits: PyTree, gain: PyTree) -> PyTree:
  """Multiplies normalized steps by `gain` or its leaves, and others by the user's constant."""

  def scale(u, leaf, gain=None):
    factor = gain if leaf.is_normalized else leaf.gain
    return u if factor is None else (factor * u).astype(u.dtype)

  gains = () if gain is None else (jax.tree.broadcast(gain, traits),)
  return jax.tree.map(scale, steps, traits, *gains)


def gain_from_disagreement(
  disagreement: Any, workers: int, recipe: Recipe, xp: Any = jnp
) -> Any:
  """Returns how much longer one worker's vector is than the mean of all, with JAX or NumPy.

      g = min(8, (r + (1 - r) / W)^(-1/2)),   r = cos(pi q)

  Here r is the correlation of two workers' vectors, and q their share of opposite signs. It is
  measured against one neighbor, and used from the next step on, so that nothing waits for it.
  """
  correlation = xp.maximum(xp.cos(xp.pi * disagreement), 0)
  gain = (correlation + (1 - correlation) / workers) ** -0.5
  return xp.minimum(gain, recipe.largest_gain)


def has_second_moment(leaf: LeafTraits) -> bool:
  """Whether a leaf's gain is measured on gradients, and not on steps."""
  return bool(leaf.is_normalized and leaf.is_divided and leaf.decay != 'sets')


def gain_exponents(traits: PyTree, recipe: Recipe) -> PyTree:
  """Returns each leaf's power of the gain: 2 / 3 for Muon, and where it is measured on others."""
  is_mixed = any(map(has_second_moment, jax.tree.leaves(traits)))

  def power(leaf):
    is_full = has_second_moment(leaf) or not (leaf.is_matrix or is_mixed)
    return 1 if is_full else 2 * recipe.gain_exponent

  return jax.tree.map(power, traits)


class Gains(NamedTuple):
  """The gain of most entries, and that of rare ones."""

  usual: jax.Array
  rare: jax.Array


def estimate_gains(
  disagreement: jax.Array, axis_name: str, recipe: Recipe
) -> Gains:
  """Returns both gains."""
  workers = collectives.worker_count(axis_name)
  usual = gain_from_disagreement(disagreement, workers, recipe)
  apart = jnp.minimum(recipe.rare_disagreement * disagreement, 0.5)
  return Gains(usual, gain_from_disagreement(apart, workers, recipe))


def gradient_divisors(
  gains: Gains, grads: PyTree, traits: PyTree, recipe: Recipe
) -> PyTree:
  """Returns what `Traced.divide` divides each gradient by.

  A gradient in units of the gain is as large as the mean one, so the second moment is that of dense
  training. An epsilon or an initial value then weighs as there, and a run can switch between both.
  """

  def unit_of(x, leaf):
    if not has_second_moment(leaf):
      return None
    if leaf.has_momentum or not x.size:
      return gains.usual
    is_rare = jnp.mean(sample(x, recipe) == 0) > 0.5
    return jnp.where(is_rare, gains.rare, gains.usual)

  return jax.tree.map(unit_of, leaves.pruned(grads, traits), traits)


def gains_by_leaf(
  gains: Gains, grads: PyTree, traits: PyTree, workers: int, recipe: Recipe
) -> PyTree:
  """Returns the gain of each leaf or entry."""

  def choose(x, leaf, power, unit):
    if unit is None:
      return gains.usual**power
    # A larger gain in steps without a gradient would favor a penalty on the parameters.
    if not leaf.has_momentum or leaf.decay == 'coupled':
      return unit
    rare = gains.rare
    if workers > recipe.rare_workers and x.size:
      # A gradient that a share p of the workers has is p^(-1/2) times as large as their mean.
      bound = unit * jnp.mean(x != 0, dtype=jnp.float32) ** -0.5
      rare = jnp.clip(
        jax.lax.stop_gradient(bound), recipe.rare_workers**0.5, rare
      )
    # With a momentum, a rare row takes most of its step while it has no gradient.
    return jnp.where(x == 0, rare, unit)

  return jax.tree.map(
    choose,
    leaves.pruned(grads, traits),
    traits,
    gain_exponents(traits, recipe),
    gradient_divisors(gains, grads, traits, recipe),
  )


def clip_gains(
  gains: PyTree,
  steps: PyTree,
  params: PyTree,
  traits: PyTree,
  recipe: Recipe,
  least: Any = None,
) -> PyTree:
  """Lowers full gains as far as `least` or their root, where steps are long beside the weights."""
  chosen = jax.tree.map(
    lambda leaf, power: True if leaf.is_normalized and power == 1 else None,
    traits,
    gain_exponents(traits, recipe),
  )
  if not optax.tree.size(leaves.pruned(steps, chosen)):
    return gains
  weights = jnp.abs(sample(leaves.pruned(params, chosen), recipe))
  if weights.size == recipe.samples:
    # XLA fuses means of one length. Each message would then wait for the samples of all steps.
    weights = jnp.tile(weights, 2)
  weight = jnp.maximum(weights.mean(), recipe.least_weight)
  longest = recipe.longest_step * weight

  def lower(gain, u, index):
    # With one sample, or equal positions, each message would wait for all gradients.
    step = jnp.abs(sample(u, recipe, index)).mean() if u.size else 0
    limit = jax.lax.stop_gradient(longest / (step + 1e-30))
    return jnp.clip(limit, jnp.sqrt(gain) if least is None else least, gain)

  treedef = jax.tree.structure(chosen)
  indices = treedef.unflatten(range(treedef.num_leaves))
  trees = (leaves.pruned(x, chosen) for x in (gains, steps, indices))
  return leaves.merge(jax.tree.map(lower, *trees), gains)


class SignSample(NamedTuple):
  """What a worker compares with a neighbor."""

  own: jax.Array  # -1, 0 or 1
  payload: PyTree


def sample_signs(
  grads: PyTree, steps: PyTree, traits: PyTree, is_active: Any, recipe: Recipe
) -> SignSample | None:
  """Returns those of the gradients that enter a second moment, or else of normalized steps."""

  def of_kind(tree, is_chosen):
    chosen = jax.tree.map(lambda x: x if is_chosen(x) else None, traits)
    return jax.tree.leaves(leaves.pruned(tree, chosen))

  if divided := of_kind(grads, has_second_moment):
    sums = random_sums(divided, recipe)
    own = jnp.where(jnp.isfinite(sums) & is_active, jnp.sign(sums), 0)
  elif normalized := of_kind(steps, lambda x: x.is_normalized):
    own = jnp.sign(sample(normalized, recipe))
  else:
    return None
  return SignSample(own, _signs(recipe.samples).encode(jax.random.key(0), own))


def update_agreement(
  state: AgreementState | None,
  signs: SignSample | None,
  received: PyTree,
  step: jax.Array | float,
  axis_name: str,
  recipe: Recipe,
) -> AgreementState | None:
  """Compares signs where both workers move. It sends them itself, unless they were `received`.

  The moving average starts as a plain mean, so `step`, from 0, corrects its bias.
  """
  if signs is None or state is None:
    return state
  workers = collectives.worker_count(axis_name)
  if received is None:
    neighbors = np.roll(np.arange(workers), 1)
    received = collectives.permute(signs.payload, neighbors, axis_name)
  like = leaves.shape_of(signs.own)
  ones = np.ones(-(-like.size // recipe.samples), np.float32)
  received = {'scales': ones} | received
  other = _signs(recipe.samples).decode(received, like, jax.random.key(0))
  products = signs.own * other
  count = jnp.sum(products != 0)
  change = jnp.sum(products < 0) / jnp.maximum(count, 1) - state.disagreement
  weight = jnp.maximum(1 - recipe.disagreement_decay, 1 / (step + 1.0))
  change = jnp.where(count > 0, weight * change, 0)
  message = ('collective-permute', ledger.payload_bytes(signs.payload), workers)
  return AgreementState(
    disagreement=state.disagreement + change.astype(jnp.float32),
    bytes_sent=exchange.count_messages(state.bytes_sent, [message]),
  )


def sample(tree: PyTree, recipe: Recipe = DEFAULT, seed: int = 0) -> jax.Array:
  """Returns about `recipe.samples` entries of a tree, the same ones on all workers."""
  rng = np.random.default_rng(seed)
  parts = []
  for x, count in _sampled_leaves(tree, recipe):
    entries = np.unravel_index(
      rng.choice(x.size, count, replace=False), x.shape
    )
    parts.append(
      x.at[entries].get(out_sharding=_unsharded(x)).astype(jnp.float32)
    )
  return jnp.concatenate(parts or [jnp.zeros(0, jnp.float32)])


def random_sums(tree: PyTree, recipe: Recipe = DEFAULT) -> jax.Array:
  """Returns about `recipe.samples` sums, each of all entries of one leaf, with random signs.

  A sum of only some entries would mostly miss a leaf's few large ones, as in a tied table.
  """
  chosen = _sampled_leaves(tree, recipe)
  parts = [_partial_sums(x, count, i) for i, (x, count) in enumerate(chosen)]
  leaf = np.repeat(range(len(parts)), [x.size for x in parts])
  signs = np.random.default_rng(0).choice(np.float32([-1, 1]), (leaf.size,) * 2)
  partial = jnp.concatenate(parts or [jnp.zeros(0, jnp.float32)])
  return partial @ (signs * (leaf[:, None] == leaf))


def _partial_sums(x: jax.Array, count: int, index: int) -> jax.Array:
  """Returns `count` sums with random signs, such that each entry is in one of them."""
  x = x.astype(jnp.float32)
  # A wide leaf is first summed along an axis, so that its shards stay put.
  if x.size >= count * max(x.shape):
    axis = int(np.argmax(x.shape))
    others = [i for i in range(x.ndim) if i != axis]
    x = (jnp.expand_dims(_flips(x.shape[axis], index), others) * x).sum(axis)
  if whole := _unsharded(x):
    x = jax.sharding.reshard(x, whole)
  flat = _flips(x.size, index) * x.ravel()
  return jnp.pad(flat, (0, -x.size % count)).reshape(-1, count).sum(0)


def _flips(size: int, index: int) -> jax.Array:
  """Returns a leaf's own signs. With shared ones XLA fuses all sums, which delays the messages."""
  positions = jnp.arange(size, dtype=jnp.uint32) + np.uint32(index)
  return jnp.where(is_flipped(positions), np.float32(-1), 1)


def is_flipped(positions: jax.Array) -> jax.Array:
  """Draws signs by a multiplicative hash, since a generator would cost more than their sum."""
  bits = positions * np.uint32(0x9E3779B1)
  bits = (bits ^ bits >> 15) * np.uint32(0x85EBCA6B)
  return bits >> 31 > 0


def _unsharded(x: jax.Array) -> Any:
  """Explicit axes ask where a result goes. Returns None for others."""
  sharding = jax.typeof(x).sharding
  return sharding.update(spec=jax.P()) if any(sharding.spec) else None


def _sampled_leaves(
  tree: PyTree, recipe: Recipe
) -> list[tuple[jax.Array, int]]:
  """Returns the leaves that enter a sample, each with its number of entries there."""
  arrays = [jnp.atleast_1d(x) for x in jax.tree.leaves(tree)]
  pairs = zip(arrays, sample_counts(arrays, recipe), strict=True)
  return [(x, count) for x, count in pairs if count]


def sample_counts(tree: PyTree, recipe: Recipe) -> list[int]:
  """Returns how many entries of each leaf `sample` takes. A few leaves stand for all."""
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
  """Returns the length of a sample in a state, which is as if all leaves were sampled."""
  weights = _weights([x.shape for x in jax.tree.leaves(tree)], recipe)
  return int(_counts(weights, recipe).sum())


def _counts(weights: np.ndarray, recipe: Recipe) -> np.ndarray:
  share = recipe.samples / max(weights.sum(), recipe.samples)
  return np.ceil(weights * share).astype(int)


def _weights(shapes: Sequence[tuple[int, ...]], recipe: Recipe) -> np.ndarray:
  """Returns each leaf's share of the sample. Of equal large leaves, a few stand for all."""
  large, few = recipe.large_leaf, recipe.equal_leaves
  weights = np.array([min(math.prod(x), large) for x in shapes], float)
  for shape in set(shapes):
    equal = np.flatnonzero([x == shape for x in shapes])
    if math.prod(shape) > large and len(equal) > few:
      chosen = np.linspace(0, len(equal) - 1, few).astype(int)
      weights[equal] = 0
      weights[equal[chosen]] = large * len(equal) / few
  return weights

"""Gives the mean of the workers' normalized steps the length of a dense step."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jax_dsgd import collectives, compressors, exchange, ledger
from jax_dsgd._internal import leaves
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.transforms._methods.recipe import DEFAULT, Recipe

_signs = leaves.cached(lambda count: compressors.scaled_blocks(2, block=count))


class AgreementState(NamedTuple):
  """What the gain is measured from."""

  # The moving average of the share of opposite signs: 0.5 for independent steps
  disagreement: jax.Array
  bytes_sent: jax.Array  # see `ledger.bytes_sent`

  optimizer_fields = ()  # See `checkpoint.from_dense`


def init(params: PyTree) -> AgreementState:
  """Returns the state of workers that agree."""
  state = AgreementState(
    disagreement=jnp.zeros((), jnp.float32), bytes_sent=ledger.new_meter()
  )
  return collectives.vary_like_any(state, params)


def with_gain(steps: PyTree, guesses: PyTree, gain: Any) -> PyTree:
  """Multiplies normalized steps by `gain`, and others by the user's constant, if any."""

  def scale(u, guess):
    factor = gain if guess.is_normalized else guess.gain
    return u if factor is None else (factor * u).astype(u.dtype)

  return jax.tree.map(scale, steps, guesses)


def measured_gain(
  state: AgreementState, axis_name: str, recipe: Recipe
) -> jax.Array | None:
  """Returns the factor by which averaging will shorten normalized steps; None for one worker.

      g = min(4, s^(-1/3)),   s = r + (1 - r) / W,   r = cos(pi q)

  Adam and Muon take steps of the same length on a noisy gradient as on the mean one,
  so the mean of W such steps with correlation r has s times the dense step's squared
  norm. The share q of opposite signs is measured against one neighbor, on a sample of
  entries. It is used from the next step on, so that the exchange does not wait for it.
  """
  workers = collectives.worker_count(axis_name)
  return None if workers == 1 else gain_of(state.disagreement, workers, recipe)


def gain_of(
  disagreement: Any, workers: int, recipe: Recipe, xp: Any = jnp
) -> Any:
  """Returns the g of `measured_gain` for its q, with JAX or NumPy."""
  correlation = xp.maximum(xp.cos(xp.pi * disagreement), 0)
  gain = (correlation + (1 - correlation) / workers) ** -recipe.gain_exponent
  return xp.minimum(gain, recipe.largest_gain)


class Signs(NamedTuple):
  """A sample of a worker's normalized steps."""

  own: jax.Array  # -1, 0 or 1
  payload: PyTree


def sampled_signs(
  steps: PyTree, guesses: PyTree, axis_name: str, recipe: Recipe
) -> Signs | None:
  """Returns what a worker compares with a neighbor; None if there is nothing to compare."""
  normalized = jax.tree.map(
    lambda u, guess: u if guess.is_normalized else None, steps, guesses
  )
  if collectives.worker_count(axis_name) == 1 or not jax.tree.leaves(
    normalized
  ):
    return None
  own = jnp.sign(sample(normalized, recipe))
  return Signs(own, _signs(recipe.samples).encode(jax.random.key(0), own))


def compared(
  state: AgreementState,
  signs: Signs | None,
  received: PyTree,
  step: jax.Array | float,
  axis_name: str,
  recipe: Recipe,
) -> AgreementState:
  """Compares signs where both workers move. It sends them itself, unless they were `received`.

  The moving average starts as a plain mean, so `step`, from 0, corrects its bias.
  """
  if signs is None:
    return state
  workers = collectives.worker_count(axis_name)
  if received is None:
    neighbors = np.roll(np.arange(workers), 1)
    received = collectives.permute(signs.payload, neighbors, axis_name)
  like = leaves.shape_of(signs.own)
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


def sample(tree: PyTree, recipe: Recipe = DEFAULT) -> jax.Array:
  """Returns about `recipe.samples` entries of a tree, the same ones on all workers."""
  arrays = [jnp.atleast_1d(x) for x in jax.tree.leaves(tree)]
  counts = sample_counts(arrays, recipe)
  if not sum(counts):
    return jnp.zeros(0, jnp.float32)
  rng = np.random.default_rng(0)
  parts = []
  for x, count in zip(arrays, counts, strict=True):
    if not count:
      continue
    entries = rng.choice(x.size, count, replace=False)
    sharding = jax.typeof(x).sharding
    # Explicit axes ask where the entries go.
    whole = sharding.update(spec=jax.P()) if any(sharding.spec) else None
    part = x.at[np.unravel_index(entries, x.shape)].get(out_sharding=whole)
    parts.append(part.astype(jnp.float32))
  return jnp.concatenate(parts)


def sample_counts(tree: PyTree, recipe: Recipe) -> list[int]:
  """Returns how many entries of each leaf `sample` takes."""
  weights = _weights([x.shape for x in jax.tree.leaves(tree)], recipe)
  share = recipe.samples / max(weights.sum(), recipe.samples)
  return np.ceil(weights * share).astype(int).tolist()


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

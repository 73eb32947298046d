"""The exchange of `compression`: the largest entries, sent ahead of time."""

from __future__ import annotations

import functools
import warnings
from collections.abc import Sequence

import jax
import numpy as np

from jax_dsgd import compressors, exchange, ledger
from jax_dsgd._internal import costs
from jax_dsgd._internal.optimizers.probes import Guess
from jax_dsgd.transforms._methods import exchanges, own_compressors, signs
from jax_dsgd.transforms._methods.exchanges import PLAIN, ROTATED, Route
from jax_dsgd.transforms._methods.recipe import DEFAULT, Recipe

_SIGNS = compressors.scaled_sign()
_LARGEST, _ROTATED_LARGEST = 'largest', f'{ROTATED} largest'


def mean_of_largest(
  fraction: float,
  axis_name: str,
  recipe: Recipe = DEFAULT,
  compressor: compressors.Compressor | None = None,
) -> exchanges.Transform:
  """Averages the largest entries with error feedback. A user's compressor sends all leaves."""
  compressor = own_compressors.checked('compression', compressor)

  def plan(steps, guesses):
    # `_group` starts JAX's backend, which must wait for `jax.distributed.initialize`.
    group = _group(fraction, recipe.sparse_bits)
    by_label = {
      PLAIN: compressor or _SIGNS,
      ROTATED: signs.block_signs(),
      _LARGEST: signs.block_signs(group, rotate=False),
      _ROTATED_LARGEST: signs.block_signs(group),
    }
    gathered = exchange.mean_channel(
      exchanges.policy(by_label), axis_name=axis_name
    )
    if compressor is not None:
      return gathered.send_with_error, _own_routes(steps, guesses, compressor)

    routes = _routes(steps, guesses, fraction, group, recipe)
    return gathered.send_with_error, routes

  return exchanges.planned_mean(plan, 1.0, axis_name)


def _routes(
  steps: list[jax.Array],
  guesses: list[Guess | None],
  fraction: float,
  group: int,
  recipe: Recipe,
) -> list[Route]:
  """Chooses each leaf's compressor and lead. Only a momentum's step foretells the next ones."""
  # Small leaves join the large ones of their rate, over which their quantization noise spreads.
  with_large = {
    guess.factors
    for x, guess in zip(steps, guesses, strict=True)
    if guess and guess.is_linear_momentum and x.size >= recipe.sparse_from
  }
  if with_large and fraction < recipe.least_stable_fraction:
    warnings.warn(
      f'compression: with fraction={fraction:g}, SGD with momentum may diverge at 0.4 of dense '
      "training's largest learning rate; use the default fraction, or local_steps",
      stacklevel=3,
    )

  def route(x, guess):
    if guess and guess.is_linear_momentum:
      if guess.factors in with_large:
        return Route(_ROTATED_LARGEST, signs.lag(group))
      return Route(ROTATED, signs.lag(1))
    lead = _unrotated_lead(fraction) if guess and guess.has_momentum else 0.0
    return (
      Route(_LARGEST, lead) if x.size >= recipe.sparse_from else Route(PLAIN)
    )

  return list(map(route, steps, guesses))


def _own_routes(
  steps: list[jax.Array],
  guesses: list[Guess | None],
  compressor: compressors.Compressor,
) -> list[Route]:
  """Gives SGD with momentum half the lead of what a user's compressor sends of each leaf."""
  own_compressors.warn_of_lag('compression', compressor, guesses)

  def route(step, guess):
    if not (guess and guess.is_linear_momentum and step.size):
      return Route(PLAIN)
    share = own_compressors.density(compressor, step.size)
    return Route(PLAIN, _unrotated_lead(share or 1) / 2)

  return list(map(route, steps, guesses))


def _unrotated_lead(share: float) -> float:
  """Returns the lead if a share of the entries is sent, of which large ones wait less."""
  return (1 - share) / share**0.5


@functools.cache
def _group(fraction: float, bits: int) -> int:
  """Returns of how many entries one is sent, for the bytes of top-k with values of so many bits."""
  top_k = compressors.then(
    compressors.block_top_k(fraction), compressors.scaled_blocks(bits)
  )
  many = jax.ShapeDtypeStruct((1 << 18,), np.float32)
  payload = jax.eval_shape(lambda x: top_k.encode(jax.random.key(0), x), many)
  return signs.group_for(8 * ledger.payload_bytes(payload) / many.size)


def has_too_many_workers(
  sizes: Sequence[float], workers: int, fraction: float, recipe: Recipe
) -> bool:
  """Whether `error_feedback` sends less, for leaves of these sizes."""
  bits = sum(
    x * min(20 * fraction, 1) if x >= recipe.sparse_from else x for x in sizes
  )
  gathered = costs.link_bytes('all-gather', bits / 8, workers)
  in_two_phases = costs.link_bytes('all-reduce', sum(sizes) / 8, workers)
  return workers > recipe.always_gathered and gathered > in_two_phases

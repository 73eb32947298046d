"""The exchange of `compression`: the largest entries of extrapolated steps.

    p = (1 + L) u + k e;   c = C(p);   e <- k e + u - c

C picks the largest of every 32 entries, and each block of up to 4,096 entries sends the mean
magnitude of its picks. `residual_decay.top_k_decay` gives k, which is 1 with a user's compressor.

An entry waits in the residual until it is picked. If the optimizer has momentum, L further steps
are sent in advance to make up for that delay:

    normalized steps, large leaves    L = (1 - fraction) / sqrt(fraction)
    SGD, with all leaves rotated      L = the mean delay: 4.8 steps, or 0.57 without large leaves
    SGD, a user's share f of entries  L = (1 - f) / (2 sqrt(f))
"""

from __future__ import annotations

import functools
import warnings
from collections.abc import Sequence

import jax
import numpy as np

from jax_dsgd import compressors, exchange, ledger
from jax_dsgd._internal import costs
from jax_dsgd._internal.optimizers.introspection import LeafTraits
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
) -> exchanges.Exchange:
  """Averages the largest entries with error feedback. A user's compressor sends all leaves."""
  compressor = own_compressors.checked_compressor('compression', compressor)

  def plan(steps, traits):
    # `_group_size` starts JAX's backend, which must wait for `jax.distributed.initialize`.
    group = _group_size(fraction, recipe.sparse_bits)
    by_label = {
      PLAIN: compressor or _SIGNS,
      ROTATED: signs.block_signs(),
      _LARGEST: signs.block_signs(group, rotate=False),
      _ROTATED_LARGEST: signs.block_signs(group),
    }
    gathered = exchange.mean_channel(
      exchanges.policy_by_label(by_label), axis_name=axis_name
    )
    if compressor is not None:
      return gathered.send_with_error, _routes_of_compressor(
        steps, traits, compressor
      )

    routes = _routes(steps, traits, fraction, group, recipe)
    return gathered.send_with_error, routes

  return exchanges.routed_mean_exchange(plan, 1.0, axis_name)


def _routes(
  steps: list[jax.Array],
  traits: list[LeafTraits],
  fraction: float,
  group: int,
  recipe: Recipe,
) -> list[Route]:
  """Chooses each leaf's compressor and L. Only a step with momentum predicts the next ones."""
  # Small leaves join the large ones of their rate, over which their quantization noise spreads.
  with_large = {
    leaf.factors
    for x, leaf in zip(steps, traits, strict=True)
    if leaf.is_linear_momentum and x.size >= recipe.sparse_from
  }
  if with_large and fraction < recipe.least_stable_fraction:
    warnings.warn(
      f'compression: with fraction={fraction:g}, SGD with momentum may diverge at 0.4 of dense '
      "training's largest learning rate; use the default fraction, or local_steps",
      stacklevel=3,
    )

  def route(x, leaf):
    if leaf.is_linear_momentum:
      if leaf.factors in with_large:
        return Route(_ROTATED_LARGEST, signs.mean_delay(group))
      return Route(ROTATED, signs.mean_delay(1))
    steps_ahead = (
      _unrotated_extrapolation(fraction) if leaf.has_momentum else 0.0
    )
    return (
      Route(_LARGEST, steps_ahead)
      if x.size >= recipe.sparse_from
      else Route(PLAIN)
    )

  return list(map(route, steps, traits))


def _routes_of_compressor(
  steps: list[jax.Array],
  traits: list[LeafTraits],
  compressor: compressors.Compressor,
) -> list[Route]:
  """Chooses each leaf's L from the share of its entries that a user's compressor sends."""
  own_compressors.warn_of_lag('compression', compressor, traits)

  def route(step, leaf):
    if not (leaf.is_linear_momentum and step.size):
      return Route(PLAIN)
    share = own_compressors.density(compressor, step.size)
    return Route(PLAIN, _unrotated_extrapolation(share or 1) / 2)

  return list(map(route, steps, traits))


def _unrotated_extrapolation(share: float) -> float:
  """Returns L if this share of the entries is sent without a rotation."""
  return (1 - share) / share**0.5


@functools.cache
def _group_size(fraction: float, bits: int) -> int:
  """Returns n, such that one of every n entries takes the bytes of top-k with values of `bits`."""
  top_k = compressors.then(
    compressors.block_top_k(fraction), compressors.scaled_blocks(bits)
  )
  many = jax.ShapeDtypeStruct((1 << 18,), np.float32)
  payload = jax.eval_shape(lambda x: top_k.encode(jax.random.key(0), x), many)
  return signs.smallest_group(8 * ledger.payload_bytes(payload) / many.size)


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

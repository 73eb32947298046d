"""The exchange of `compression`: the largest entries, sent ahead of time."""

from __future__ import annotations

import itertools
import warnings

import jax
import numpy as np

from jax_dsgd import collectives, compressors, exchange, ledger
from jax_dsgd._internal import costs, leaves
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd._internal.optimizers.probes import Guess
from jax_dsgd.transforms._methods import exchanges, own_compressors, signs
from jax_dsgd.transforms._methods.exchanges import PLAIN, ROTATED, Route
from jax_dsgd.transforms._methods.recipe import DEFAULT, Recipe

_SIGNS = compressors.scaled_sign()
_few_bits = leaves.cached(compressors.scaled_blocks)
_LARGEST, _ROTATED_LARGEST = 'largest', f'{ROTATED} largest'


def mean_of_largest(
  fraction: float,
  axis_name: str,
  recipe: Recipe = DEFAULT,
  compressor: compressors.Compressor | None = None,
) -> exchanges.Transform:
  """Averages the largest entries with error feedback, or all in 4 bits if that sends less.

  A user's compressor sends all leaves, for any number of workers.
  """
  compressor = own_compressors.checked('compression', compressor)
  few_bits = _few_bits(recipe.sparse_bits)
  top_k = compressors.then(compressors.block_top_k(fraction), few_bits)
  many = jax.ShapeDtypeStruct((1 << 18,), np.float32)
  group = signs.group_for(8 * _payload_bytes(top_k, many) / many.size)
  by_label = {
    PLAIN: compressor or _SIGNS,
    ROTATED: signs.block_signs(),
    _LARGEST: signs.block_signs(group, rotate=False),
    _ROTATED_LARGEST: signs.block_signs(group),
  }
  gathered = exchange.mean_channel(
    exchanges.policy(by_label), axis_name=axis_name
  )

  def by_size(name, like):
    return top_k if like.size >= recipe.sparse_from else _SIGNS

  def plan(steps, guesses):
    workers = collectives.worker_count(axis_name)
    if compressor is not None:
      return gathered.send_with_error, _own_routes(steps, guesses, compressor)

    # Two phases put as much on a link as an all-reduce.
    sparse, dense = (_payload_bytes(x, steps) for x in (by_size, few_bits))
    if costs.link_bytes('all-gather', sparse, workers) > costs.link_bytes(
      'all-reduce', dense, workers
    ):
      send = exchanges.two_phases({PLAIN: few_bits}, axis_name)
      return send, [Route(PLAIN)] * len(steps)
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
  is_large = [x.size >= recipe.sparse_from for x in steps]
  has_momentum = [bool(x and x.has_momentum) for x in guesses]
  is_rotated = [bool(x and x.is_linear_momentum) for x in guesses]

  # Small leaves join the large ones, over which their quantization noise then spreads.
  rotated = Route(ROTATED, signs.lag(1))
  if any(itertools.compress(is_large, is_rotated)):
    rotated = Route(_ROTATED_LARGEST, signs.lag(group))
    if fraction < recipe.least_stable_fraction:
      warnings.warn(
        f'compression: with fraction={fraction:g}, SGD with momentum may diverge at 0.4 of dense '
        "training's largest learning rate; use the default fraction, or local_steps",
        stacklevel=3,
      )

  def route(is_large, has_momentum, is_rotated):
    if is_rotated:
      return rotated
    lead = _unrotated_lead(fraction) if has_momentum else 0.0
    return Route(_LARGEST, lead) if is_large else Route(PLAIN)

  return list(map(route, is_large, has_momentum, is_rotated))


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


def _payload_bytes(
  compressor: compressors.CompressorOrPolicy, tree: PyTree
) -> int:
  def encode(tree):
    coder = compressors.for_tree(compressor, tree, jax.random.key(0))
    return coder.encode(tree)

  shapes = jax.tree.map(leaves.shape_of, tree)
  return ledger.payload_bytes(jax.eval_shape(encode, shapes))

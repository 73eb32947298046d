"""The gain of local steps. The end of a round measures it, and the next round's steps take it.

Every step reduces its gradient to a few signs, of which the end of a round compares the last. So no
gradient stays in memory during the exchange, which does not wait for the comparison.
"""

from __future__ import annotations

import dataclasses
import functools
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jax_dsgd import collectives
from jax_dsgd._internal import devices, leaves, stacks
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd._internal.optimizers.introspection import (
  LeafTraits,
  Step,
  TracedOptimizer,
)
from jax_dsgd.transforms._base.control import control_field
from jax_dsgd.transforms._methods import step_gain
from jax_dsgd.transforms._methods.method import Method
from jax_dsgd.transforms._methods.optimizer_traits import trained_leaves
from jax_dsgd.transforms._methods.recipe import Recipe
from jax_dsgd.transforms._methods.sampling import sample_entries
from jax_dsgd.transforms._methods.states import Working


class RoundGainState(NamedTuple):
  """What the last rounds have measured."""

  # The moving average of the workers' share of opposite signs; 0 before the first round has ended
  opposite_signs: jax.Array

  optimizer_fields = ()  # See `checkpoint.from_dense`


def init_gain(params: PyTree) -> RoundGainState:
  """Returns the state of workers that agree."""
  state = RoundGainState(opposite_signs=jnp.zeros((), jnp.float32))
  return collectives.vary_like_any(state, params)


def _few(method: Method, traced: TracedOptimizer) -> Recipe:
  """Returns the recipe with as many samples as there are signs to compare."""
  size = optax.tree.size(trained_leaves(traced.gradients(), traced.traits))
  count = 4 * sign_bytes(size, method.workers, method.recipe)
  return dataclasses.replace(method.recipe, samples=count)


def gradient_sums(method: Method, traced: TracedOptimizer) -> PyTree:
  """Returns the random sums whose signs the workers compare."""
  few = _few(method, traced)
  return step_gain.gradient_sums(traced.gradients(), traced.traits, few)


def sample(x: jax.Array, recipe: Recipe) -> jax.Array:
  """Returns the entries of a leaf that decide its gain."""
  is_short = x.size <= recipe.samples
  return x.astype('f4').ravel() if is_short else sample_entries(x, recipe)


def sample_signs(
  method: Method, traced: TracedOptimizer, sums: PyTree, steps: PyTree
) -> jax.Array | None:
  """Returns the signs of a step; None if no leaf takes a gain."""
  few = _few(method, traced)
  count = few.samples
  signs = step_gain.sample_signs(sums, steps, traced.traits, True, few)
  if not (signs and signs.own.size):
    return None
  return signs.own[np.arange(count) * signs.own.size // count]


def gains_by_entry(
  method: Method,
  state: RoundGainState,
  traced: TracedOptimizer,
  step: Step,
  grads: PyTree,
  params: PyTree,
  least: Any,
) -> PyTree:
  """Returns the gain of each leaf or entry, given the gradients without the dual variable."""
  traits, recipe = traced.traits, method.recipe
  gains = method.estimate_gains(state.opposite_signs)

  # Workers drift apart as the root of the period, so a longer round needs shorter steps.
  shortness = min(recipe.short_period / method.period, 1) ** 0.5
  longest = shortness * step_gain.longest_step(params, traits, recipe)

  take = functools.partial(sample, recipe=recipe)

  def gain_of(leaf, _, *arrays):
    x, u, first_divisor, divisor = jax.tree.map(take, arrays)
    is_rare, is_table = _sparsity(x, leaf, recipe)
    gain = jnp.where(is_rare, gains.rare, gains.usual)
    limit = jnp.minimum(step_gain.gain_limit(longest, u), recipe.largest_gain)
    # Steps that push unseen words down are long, but equal on all workers.
    longer = jnp.where(is_table, recipe.table_step * limit, gain)
    limit = jnp.where(is_rare & leaf.has_momentum, longer, limit)
    gain = jnp.maximum(jnp.minimum(gain, limit), least)
    # A gain per entry takes another copy of the model, so a leaf with a momentum gets one gain.
    if leaf.has_momentum and not (divisor is None or first_divisor is None):
      first, now = map(jnp.linalg.norm, (first_divisor, divisor))
      # The sample of a large table may miss all rows that have had a gradient.
      first *= ~(is_table & jnp.isclose(first, now, rtol=1e-6, atol=0))
      gain = _without_constant(gain, first, now)
    return gain, None

  def by_entry(leaf, gain, first_divisor, divisor):
    if leaf.has_momentum or divisor is None or first_divisor is None:
      return gain
    return _without_constant(gain, first_divisor, divisor)

  chosen = leaves.pruned(traits, step_gain.limited_leaves(traits, recipe))
  states = method.optimizer.init(params), step.state
  trees = grads, step.steps, *map(traced.entry_divisors, states)
  trees = [leaves.pruned(x, chosen) for x in trees]
  # On a GPU, one batch for the samples of large leaves would take further passes over memory.
  given = jax.tree.map(take, trees) if devices.platform() == 'cpu' else trees
  found, _ = stacks.map_alike(gain_of, chosen, *given)
  found = jax.tree.map(by_entry, chosen, found, *trees[2:])
  return leaves.merge(found, jax.tree.map(lambda _: least, traits))


def _without_constant(gain: Any, first_divisor: Any, divisor: Any) -> jax.Array:
  """Lowers a gain, since an epsilon or Adagrad's initial value is no larger on a worker."""
  fixed = jnp.nan_to_num(first_divisor / divisor, posinf=0) ** 2
  # Shared margins can lower a moment a little below that value. Far below, it has decayed.
  fixed = jax.lax.stop_gradient(jnp.where(fixed < 4, jnp.fmin(fixed, 1), 0))
  return jnp.minimum(gain, jax.lax.rsqrt(fixed + (1 - fixed) / gain**2))


def _sparsity(x: jax.Array, leaf: LeafTraits, recipe: Recipe) -> Any:
  """Whether most of a sample is at most tiny, as in a softmax; and whether most of it is 0."""
  if not step_gain.has_second_moment(leaf):
    return False, False
  squares = x**2
  is_small = squares <= recipe.rare_square * squares.mean()
  return jnp.mean(is_small) > recipe.rare_share, step_gain.is_table(x, recipe)


def measure(
  method: Method, working: Working, signs: jax.Array, extra: dict[str, Any]
) -> Working:
  """Compares the signs at the end of a round."""
  steps, active = (control_field(extra, x) for x in ('steps', 'active'))
  is_active = jnp.asarray(steps is None or steps > 0)
  is_active &= jnp.asarray(active is None or active, bool)
  payload = jnp.packbits(jnp.stack([signs > 0, signs < 0]) & is_active)
  found = _opposite_share(collectives.gather(payload, method.axis_name))
  working = working.count_message('all-gather', payload, method.axis_name)
  last = working.gain.opposite_signs
  decay = method.recipe.round_gain_decay**method.period
  found += jnp.where(last > 0, decay, 0) * (last - found)
  gain = collectives.vary_like(RoundGainState(found), working.gain)
  return working._replace(gain=gain)


def sign_bytes(size: int, workers: int, recipe: Recipe) -> int:
  """Returns the bytes of a worker's signs, for a model with so many trained parameters."""
  count = min(size // (recipe.entries_per_sign * workers), recipe.samples)
  return max(count // 4, 2)


def _opposite_share(payloads: jax.Array) -> jax.Array:
  """Returns the share of opposite signs over all pairs of workers. Zeros do not count."""
  bits = jnp.unpackbits(payloads, axis=1)
  positive, negative = bits.sum(0, jnp.float32).reshape(2, -1)
  signs = positive + negative
  pairs = jnp.sum(signs * (signs - 1)) / 2
  return jnp.sum(positive * negative) / jnp.maximum(pairs, 1)

"""Measures the gain of local steps at the end of a round, which needs no state."""

from __future__ import annotations

import dataclasses
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jax_dsgd import collectives
from jax_dsgd._internal import leaves
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.transforms._base.control import control_field
from jax_dsgd.transforms._methods import step_gain
from jax_dsgd.transforms._methods.optimizer_traits import trained_leaves
from jax_dsgd.transforms._methods.pipeline import UpdatePipeline
from jax_dsgd.transforms._methods.recipe import Recipe
from jax_dsgd.transforms._methods.sender import SenderState, count_message


def with_measured_gain(
  method: UpdatePipeline,
  delta: PyTree,
  state: SenderState,
  anchor: PyTree,
  last_step: tuple[PyTree, Any],
  factors: tuple[Any, Any],
  extra: dict[str, Any],
) -> tuple[PyTree, SenderState]:
  """Rescales a worker's displacement in a round, as if its steps had had the gain G of `gossip`.

      D = sum_t (g u_t + d_t) / a   becomes   sum_t (G u_t + d_t) / a

  Each worker chooses G per entry before it encodes D. The signs that measure G therefore cannot
  travel with the exchange, and take one more round trip.

  Args:
    method: the method's pipeline.
    delta: D.
    state: the state of the exchange, whose ledger counts the signs.
    anchor: the parameters at the start of the round.
    last_step: the round's last gradients, and the optimizer's state after them.
    factors: g and a.
    extra: the keywords of `update`.
  """
  axis_name, workers, recipe = method.axis_name, method.workers, method.recipe
  grads, inner = last_step
  used, outer_gain = factors
  steps, active = (control_field(extra, x) for x in ('steps', 'active'))
  period = method.period or 1
  steps = period if steps is None else jnp.minimum(steps, period)
  is_active = (steps > 0) & jnp.asarray(active is None or active, bool)

  # The step in the middle of the round stands for all, so a schedule is followed.
  def rewind(x):
    is_count = leaves.is_array(x) and x.shape == () and x.dtype == jnp.int32
    return jnp.maximum(x - (steps + 1) // 2, 0) if is_count else x

  traced = method.trace_optimizer(
    grads, jax.tree.map(rewind, inner), anchor, extra
  )
  traits, step = traced.traits, traced.step()

  if traced.communicates(axis_name):
    return delta, state
  size = optax.tree.size(trained_leaves(delta, traits))
  count = _sign_count(size, workers, recipe)
  few = dataclasses.replace(recipe, samples=min(count, recipe.samples))
  signs = step_gain.sample_signs(grads, step.steps, traits, is_active, few)
  if not (signs and signs.own.size):
    return delta, state
  own = signs.own[np.arange(count) * signs.own.size // count]
  in_two_phases = count > 4 * sign_bytes(size, workers, recipe)
  disagreement, payloads = _compare_signs(own, axis_name, in_two_phases)

  # Choose each entry's gain G, and rescale the displacement apart from its decay.
  gains = method.estimate_gains(disagreement)
  gains = step_gain.gains_by_leaf(gains, grads, traits, workers, recipe)
  # Workers drift apart as the root of the period, so a longer round needs shorter steps.
  longest = recipe.longest_step * min(recipe.short_period / period, 1) ** 0.5
  limits = dataclasses.replace(recipe, longest_step=longest)
  gains = step_gain.clip_gains(gains, step.steps, anchor, traits, limits, used)
  start = method.trace_optimizer(
    grads, method.optimizer.init(anchor), anchor, extra
  )

  def rescale(leaf, power, x, gain, decay, divisor, first_divisor):
    if not (leaf.is_normalized and power == 1):
      return x
    gain = jnp.maximum(gain, used)
    if divisor is not None and first_divisor is not None:
      # An epsilon, or Adagrad's initial value, is no larger on a worker than in dense training.
      fixed = jnp.nan_to_num(first_divisor / divisor, posinf=0) ** 2
      fixed = jax.lax.stop_gradient(jnp.where(fixed <= 1, fixed, 0))
      gain = jnp.minimum(gain, (fixed + (1 - fixed) / gain**2) ** -0.5)
    own_steps = x if decay is None else x - steps / outer_gain * decay
    return (x + (gain / used - 1) * own_steps).astype(x.dtype)

  powers = step_gain.gain_exponents(traits, recipe)
  divisors = traced.entry_divisors(), start.entry_divisors()
  trees = powers, delta, gains, step.decay, *divisors
  trees = [leaves.pruned(x, traits) for x in trees]
  rescaled = jax.tree.map(rescale, traits, *trees)
  for kind, payload in payloads.items():
    state = count_message(state, kind, payload, axis_name)
  return leaves.merge(rescaled, delta), state


def sign_bytes(size: int, workers: int, recipe: Recipe) -> int:
  """Returns the bytes of a worker's signs, for a model with so many trained parameters."""
  count = min(size // (recipe.entries_per_sign * workers), recipe.samples)
  return max(count // 4, 2)


def _sign_count(size: int, workers: int, recipe: Recipe) -> int:
  """Returns how many signs a worker sends. On only a few, the gain of many workers would spike."""
  count = 4 * sign_bytes(size, workers, recipe)
  return 4 * workers if count < min(workers, recipe.least_signs) else count


def _compare_signs(
  signs: jax.Array, axis_name: str, in_two_phases: bool
) -> tuple[jax.Array, dict[str, jax.Array]]:
  """Returns the workers' disagreement, and the payload of each collective that this takes."""
  if not in_two_phases:
    payload = jnp.packbits(jnp.stack([signs > 0, signs < 0]))
    gathered = collectives.gather(payload, axis_name)
    return _opposite_share(gathered), {'all-gather': payload}

  # Each worker compares four signs of all workers, and sends its result to all in one byte.
  signs = signs.reshape(-1, 4)
  payload = jnp.packbits(jnp.hstack([signs > 0, signs < 0]), axis=1)
  share = _opposite_share(collectives.all_to_all(payload, axis_name))
  result = jnp.round(255 * share).astype(jnp.uint8)
  mean = collectives.gather(result, axis_name).mean() / 255
  return mean, {'all-to-all': payload, 'all-gather': result}


def _opposite_share(payloads: jax.Array) -> jax.Array:
  """Returns the share of opposite signs over all pairs of workers. Zeros do not count."""
  bits = jnp.unpackbits(payloads, axis=1)
  positive, negative = bits.sum(0, jnp.float32).reshape(2, -1)
  signs = positive + negative
  pairs = jnp.sum(signs * (signs - 1)) / 2
  return jnp.sum(positive * negative) / jnp.maximum(pairs, 1)

"""Measures the gain of local steps at the end of a round, which needs no state.

Every step reduces its gradient to a few numbers, of which the end of a round uses the last. So no
gradient stays in memory during the exchange.
"""

from __future__ import annotations

import dataclasses
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jax_dsgd import collectives
from jax_dsgd._internal import leaves
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd._internal.optimizers.introspection import Step, TracedOptimizer
from jax_dsgd.transforms._base.control import control_field
from jax_dsgd.transforms._methods import step_gain
from jax_dsgd.transforms._methods.optimizer_traits import trained_leaves
from jax_dsgd.transforms._methods.pipeline import UpdatePipeline
from jax_dsgd.transforms._methods.recipe import Recipe
from jax_dsgd.transforms._methods.sampling import sample_entries
from jax_dsgd.transforms._methods.sender import SenderState, count_message


class StepSummary(NamedTuple):
  """What a worker knows of one step."""

  signs: jax.Array  # what it compares with the other workers
  in_two_phases: bool  # how it compares them
  limits: PyTree  # each leaf's largest gain, at which its step is still short
  is_sparse: (
    PyTree  # whether most of a leaf's gradient is 0 or tiny, as for words
  )
  state: Any  # the optimizer's state after the step


def summarize_step(
  method: UpdatePipeline,
  traced: TracedOptimizer,
  grads: PyTree,
  step: Step,
  params: PyTree,
) -> StepSummary | None:
  """Returns the summary of a step; None if no leaf takes a gain."""
  recipe, workers, traits = method.recipe, method.workers, traced.traits
  size = optax.tree.size(trained_leaves(step.steps, traits))
  count = 4 * sign_bytes(size, workers, recipe)
  # On only a few signs, the gain of many workers would spike. Two phases carry more per byte.
  in_two_phases = count < min(workers, recipe.least_signs)
  count = 4 * workers if in_two_phases else count
  few = dataclasses.replace(recipe, samples=min(count, recipe.samples))
  units = step_gain.in_units(grads, traced)
  signs = step_gain.sample_signs(units, step.steps, traits, True, few)
  if not (signs and signs.own.size):
    return None
  own = signs.own[np.arange(count) * signs.own.size // count]

  def is_sparse(leaf, x):
    if not (step_gain.has_second_moment(leaf) and x.size > 0):
      return False
    squares = sample_entries(x, recipe) ** 2
    is_small = squares <= recipe.rare_square * squares.mean()
    return jnp.mean(is_small) > recipe.rare_share

  sparse = jax.tree.map(is_sparse, traits, leaves.pruned(grads, traits))
  limits = _largest_gains(method, step.steps, params, traits)
  return StepSummary(own, in_two_phases, limits, sparse, step.state)


def _largest_gains(
  method: UpdatePipeline, steps: PyTree, params: PyTree, traits: PyTree
) -> PyTree:
  """Returns each leaf's largest gain, at which its step is still short beside the weights."""
  recipe = method.recipe
  # Workers drift apart as the root of the period, so a longer round needs shorter steps.
  shortness = min(recipe.short_period / (method.period or 1), 1) ** 0.5
  short = dataclasses.replace(
    recipe, longest_step=shortness * recipe.longest_step
  )
  gains = jax.tree.map(lambda _: recipe.largest_gain, traits)
  return step_gain.clip_gains(gains, steps, params, traits, short, 0.0)


def with_measured_gain(
  method: UpdatePipeline,
  delta: PyTree,
  state: SenderState,
  anchor: PyTree,
  last: StepSummary,
  factors: tuple[Any, ...],
  extra: dict[str, Any],
) -> tuple[PyTree, SenderState]:
  """Rescales a round's displacement D, as if its steps had had the measured gain G.

      D = sum_t (g u_t + d_t) / a   becomes   sum_t (G u_t + d_t) / a

  Each worker limits G by its own steps before it encodes D. The signs that measure G therefore
  cannot travel with the exchange, and take one more round trip.

  Args:
    method: the method's pipeline.
    delta: D.
    state: the state of the exchange, whose ledger counts the signs.
    anchor: the parameters at the start of the round.
    last: the summary of the round's last step.
    factors: g and a.
    extra: the keywords of `update`.
  """
  axis_name, period = method.axis_name, method.period or 1
  steps, active = (control_field(extra, x) for x in ('steps', 'active'))
  steps = period if steps is None else jnp.minimum(steps, period)
  factors = *factors, steps
  # Computed after the round trip, these limits would raise a site's peak memory by half a model.
  last = _limited_by_round(method, delta, anchor, last, factors, extra)
  is_active = (steps > 0) & jnp.asarray(active is None or active, bool)
  signs = jnp.where(is_active, last.signs, 0)
  disagreement, payloads = _compare_signs(signs, axis_name, last.in_two_phases)
  gains = method.estimate_gains(disagreement)
  for kind, payload in payloads.items():
    state = count_message(state, kind, payload, axis_name)

  # In one call, which waits for the gains. A site would compute its parts early, and store them.
  def rescaled(gains):
    return _rescaled(method, delta, anchor, last, gains, factors, extra)

  return jax.jit(rescaled)(gains), state


def _limited_by_round(
  method: UpdatePipeline,
  delta: PyTree,
  anchor: PyTree,
  last: StepSummary,
  factors: tuple[Any, ...],
  extra: dict[str, Any],
) -> StepSummary:
  """Lowers the last step's limits to those of the round's middle step.

  A learning rate can decay to 0 within a round, whose last step then limits nothing.
  """
  used, outer_gain, steps = factors

  def usual_step(leaf, u, x, is_sparse):
    if leaf.has_momentum or not step_gain.has_second_moment(leaf):
      return u
    # Without a momentum, u is 0. D grows as the root of the number of such independent steps,
    # or in proportion to it if they rarely meet the same entry.
    growth = jnp.maximum(steps, 1) ** jnp.where(is_sparse, 1, 0.5)
    return x * outer_gain / (used * growth)

  middle = _probe(method, _at_middle(last.state, steps), anchor, extra)
  traits = middle.traits
  trees = middle.step().steps, delta, last.is_sparse
  trees = (leaves.pruned(x, traits) for x in trees)
  usual = jax.tree.map(usual_step, traits, *trees)
  earlier = _largest_gains(method, usual, anchor, traits)
  return last._replace(limits=jax.tree.map(jnp.minimum, last.limits, earlier))


def _at_middle(state: Any, steps: Any) -> Any:
  """Returns an optimizer's state with its counts rewound by half of so many steps."""

  def rewind(x):
    is_count = leaves.is_array(x) and x.shape == () and x.dtype == jnp.int32
    return jnp.maximum(x - (steps + 1) // 2, 0) if is_count else x

  return jax.tree.map(rewind, state)


def _probe(
  method: UpdatePipeline, state: Any, anchor: PyTree, extra: dict[str, Any]
) -> TracedOptimizer:
  """Traces the optimizer with a gradient of 0."""
  zeros = optax.tree.zeros_like(leaves.communicated(anchor))
  return method.trace_optimizer(
    leaves.merge(zeros, anchor), state, anchor, extra
  )


def _rescaled(
  method: UpdatePipeline,
  delta: PyTree,
  anchor: PyTree,
  last: StepSummary,
  gains: step_gain.Gains,
  factors: tuple[Any, ...],
  extra: dict[str, Any],
) -> PyTree:
  """Returns D with the gain G, given g, a and this worker's number of steps in the round."""
  used, outer_gain, steps = factors

  # The decay in the middle of the round stands for all its steps, so a schedule is followed.
  middle, start = (
    _probe(method, x, anchor, extra)
    for x in (_at_middle(last.state, steps), method.optimizer.init(anchor))
  )

  def rescale(leaf, power, x, limit, is_sparse, decay, divisor, first_divisor):
    if not (leaf.is_normalized and power == 1):
      return x
    gain = jnp.where(is_sparse, gains.rare, gains.usual)
    # Steps that push unseen words down are long, but equal on all workers.
    limit = jnp.where(is_sparse & leaf.has_momentum, gain, limit)
    gain = jnp.maximum(jnp.minimum(gain, limit), used)
    if divisor is not None and first_divisor is not None:
      # An epsilon, or Adagrad's initial value, is no larger on a worker than in dense training.
      fixed = jnp.nan_to_num(first_divisor / divisor, posinf=0) ** 2
      fixed = jax.lax.stop_gradient(jnp.where(fixed <= 1, fixed, 0))
      gain = jnp.minimum(gain, (fixed + (1 - fixed) / gain**2) ** -0.5)
    own_steps = x if decay is None else x - steps / outer_gain * decay
    return (x + (gain / used - 1) * own_steps).astype(x.dtype)

  traits = middle.traits
  powers = step_gain.gain_exponents(traits, method.recipe)
  trees = [powers, delta, last.limits, last.is_sparse, middle.step().decay]
  trees += [middle.entry_divisors(), start.entry_divisors()]
  trees = [leaves.pruned(x, traits) for x in trees]
  return leaves.merge(jax.tree.map(rescale, traits, *trees), delta)


def sign_bytes(size: int, workers: int, recipe: Recipe) -> int:
  """Returns the bytes of a worker's signs, for a model with so many trained parameters."""
  count = min(size // (recipe.entries_per_sign * workers), recipe.samples)
  return max(count // 4, 2)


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

"""What a worker computes alone, in every method that compresses updates.

    u, d = optimizer(gradient + h);   step = g u

Here h is the dual variable, d the weight decay, and g the gain.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from jax_dsgd import collectives
from jax_dsgd._internal import buffers, checks, jax_flags, leaves
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd._internal.optimizers import fronts
from jax_dsgd._internal.optimizers.introspection import Step, TracedOptimizer
from jax_dsgd.transforms._gradients import dual_rules, mean_norm
from jax_dsgd.transforms._gradients.decay import if_active
from jax_dsgd.transforms._methods import (
  dual,
  optimizer_traits,
  shared_norm,
  statistics,
  step_gain,
)
from jax_dsgd.transforms._methods.method import Extra, Method, Taken
from jax_dsgd.transforms._methods.states import Working


class Local(NamedTuple):
  """The result of a local step."""

  steps: PyTree  # g u
  plain: Step  # u and d
  traced: TracedOptimizer
  signs: Any  # a sample, from which the workers measure the next gain
  sharing: statistics.Sharing  # what rides on the next exchange
  norms: shared_norm.NormState  # with this step's gradient


def local_step(
  method: Method, grads: PyTree, working: Working, params: PyTree, extra: Extra
) -> tuple[Local, Working]:
  """Runs the optimizer on this worker's gradient."""
  traced = _trace(method, grads, working.optimizer, params, extra)
  traits, axis_name = traced.traits, method.axis_name

  # Add the dual variable, which cancels what is particular to this worker's data.
  seen = jax.tree.map(method.read_gradient, traced.gradients())
  if state := method.active_dual(working):
    h = state.dual
    seen, after_reading = buffers.first(seen, h)
    residual = working.residual if method.anticipates else None
    corrected, state = dual.correct(
      state._replace(dual=after_reading),
      traced,
      residual,
      axis_name,
      method.recipe,
      has_noisy_residual=method.has_noisy_residual,
    )
    traced = traced.with_gradients(corrected)
    working = working._replace(dual=state._replace(dual=h))
  corrected = traced.gradients()

  # Run the optimizer. It clips by an estimate of the mean gradient's norm.
  traced = method.before_moments(traced, seen, working, extra)
  sharing = _sharing(method, traced, corrected, working)
  sums = method.gradient_sums(traced) if method.has_peers else None
  # In this order, XLA would send a vote only after the backward pass.
  if method.has_peers and (working.memory or traced.couples_leaves()):
    sums, grads = buffers.first(sums, traced.gradients(), is_stored=False)
    traced = traced.with_gradients(grads)
  traced, norms = _with_mean_norm(method, traced, sharing, working.norms)
  step, working = method.run_optimizer(traced, working)
  step = if_active(step, working.optimizer, traits, extra, axis_name)

  # Lengthen the steps that averaging will shorten.
  gains, signs = method.gains(
    Taken(traced, step, seen, sums, params, extra), working
  )
  steps = step_gain.scale_steps(step.steps, traits, gains)
  steps = _follow_dual(method, steps, traced, step, working)
  local = Local(steps, step, traced, signs, sharing, norms)
  return local, working._replace(optimizer=step.state)


def _trace(
  method: Method, grads: PyTree, state: Any, params: PyTree, extra: Extra
) -> TracedOptimizer:
  """Traces the optimizer, and refuses what the method does not support."""
  name = method.name
  jax_flags.check_scan3_flag(name)
  if leaves.nodes(state, mean_norm.MeanNormState):
    raise ValueError(
      f'{name}: clip_by_mean_norm must be chained before the method, got it in the optimizer'
    )
  optimizer = fronts.with_fronts(method.optimizer)
  traced = TracedOptimizer(optimizer, grads, state, params, extra)
  like = grads if params is None else params
  traits = optimizer_traits.override_gain(
    name, traced.traits, method.gain, like
  )
  traced = traced.with_traits(traits)
  if method.workers > 1:
    optimizer_traits.warn_of_extra_bytes(name, traced, method.axis_name)
    if not traced.is_method_over(method.axis_name):
      optimizer_traits.refuse_unsupported(name, traits, like, method.limitation)
    if traced.clipping.replaced:
      raise checks.UnsupportedOptimizerError(
        f"{name}: the optimizer clips entries with a where, which would cut each worker's own "
        'gradient: use optax.clip or jnp.clip, or quantized_all_reduce'
      )
  return traced


def _sharing(
  method: Method, traced: TracedOptimizer, grads: PyTree, working: Working
) -> statistics.Sharing:
  """Plans which statistics of the optimizer and of these gradients an exchange shares."""
  grads = optimizer_traits.trained_leaves(grads, traced.traits)
  size = optax.tree.size(grads)
  moments, message = [], None
  if method.has_peers and size and not traced.communicates(method.axis_name):
    moments = traced.second_moments()
    if traced.clips():
      draw = working.count if working.round is None else working.round
      message = shared_norm.norm_message(grads, draw, method.recipe)
      # The clipping then waits for all sums of the gradients, which the step overwrites.
      message = jax.lax.optimization_barrier(message)
  return statistics.Sharing(
    recipe=method.recipe,
    moments=moments,
    norm_message=message,
    size=size,
    period=method.period,
    workers=method.workers,
    senders=method.senders,
    is_relative=not method.shares_size_of_moments,
  )


def _with_mean_norm(
  method: Method,
  traced: TracedOptimizer,
  sharing: statistics.Sharing,
  norms: shared_norm.NormState,
) -> tuple[TracedOptimizer, shared_norm.NormState]:
  """Lets an optimizer that clips do so by the estimated norm of the mean gradient."""
  if sharing.norm_message is None:
    return traced, norms
  # The norm of one micro-batch says nothing about a spike in their mean.
  known = norms._replace(square=0) if traced.has_micro_steps() else norms
  square, recipe = sharing.norm_message[0], method.recipe
  norm, new = shared_norm.estimate_norm(known, square, method.workers, recipe)
  norm = jnp.where(recipe.shares_norm, norm, square**0.5)
  return traced.with_norm(norm, square), collectives.vary_like(new, norms)


def _follow_dual(
  method: Method,
  steps: PyTree,
  traced: TracedOptimizer,
  step: Step,
  working: Working,
) -> PyTree:
  """Adds the dual variable to the steps of Lion and Muon where `dual.correct` has left it out."""
  state, traits = method.active_dual(working), traced.traits
  if not (state and any(map(dual_rules.is_sign_like, jax.tree.leaves(traits)))):
    return steps
  rate = (method.dual_gain or method.recipe.dual_gain) / method.period
  scales = dual.agreed_scales(state, method.axis_name)
  scales /= method.outer_gain(working) * rate
  momenta = traced.momenta(step.state)
  return dual_rules.followed(traits, steps, momenta, state.dual, scales)

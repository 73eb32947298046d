"""A method that exchanges once per round, and applies outer momentum to the result."""

from __future__ import annotations

import dataclasses
import functools
import math
import warnings
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jax_dsgd import collectives
from jax_dsgd._internal import leaves, membership, shards, tags
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd._internal.optimizers import introspection
from jax_dsgd.transforms._base.active import skip_empty
from jax_dsgd.transforms._base.arguments import require_params
from jax_dsgd.transforms._base.updates import run_if
from jax_dsgd.transforms._local import offload
from jax_dsgd.transforms._local.steps import LocalStepsState, local_steps
from jax_dsgd.transforms._methods import (
  optimizer_traits,
  pipeline,
  round_gain,
  step_gain,
)
from jax_dsgd.transforms._methods.recipe import Recipe

Transform = optax.GradientTransformationExtraArgs
Outer = str | optax.GradientTransformation


class Settings(NamedTuple):
  """The outer optimizer, and the length of local steps."""

  outer: optax.GradientTransformation
  outer_gain: Any = 1.0  # a, by which it multiplies over time
  gain: Any = 1.0  # g, of normalized steps


class SlowMomentumState(NamedTuple):
  """Two moving averages of the gradient, in float32."""

  slow: PyTree
  usual: PyTree

  optimizer_fields = ()  # See `checkpoint.from_dense`


def in_rounds(
  method: pipeline.UpdatePipeline, outer: Outer, of_muon: Transform
) -> Transform:
  """Runs the `stages` with an exchange per round, which is `of_muon` for that optimizer.

      every step       y <- y + (g u + d) / a
      end of a round   x <- x + outer(-exchange(y - x))

  So the weight decay d ends up as in dense training, and no local step is longer than u. Before
  the exchange, `round_gain` rescales y - x by a measured gain.
  """
  senders = method, dataclasses.replace(method, exchange=of_muon)

  def init(params):
    inner = method.optimizer.init(params)
    is_muon = outer == 'muon' or (
      outer == 'auto' and bool(leaves.nodes(inner, optax.contrib.MuonState))
    )
    inner = inner, optax.EmptyState()
    if is_muon:
      floats = leaves.communicated(params)
      inner = (
        SlowMomentumState(leaves.zeros(floats), leaves.zeros(floats)),
        inner,
      )
    settings = functools.partial(_settings, method, outer, is_muon, 1)
    return _catalog_rounds(method, settings, (None, inner), method.send).init(
      params
    )

  @tags.tag_axes(method.axis_name)
  def update(updates, state, params=None, **extra):
    require_params('local_steps', params)
    is_muon = isinstance(state.inner[0], SlowMomentumState)
    workers = collectives.worker_count(method.axis_name)
    settings = functools.partial(_settings, method, outer, is_muon, workers)
    if 'cut' not in extra:  # Then a server holds the anchor.
      state = _adopt_external_changes(state, params, method.recipe)
      # Not by the exchange's count, which `optax.tree.set` changes with the optimizer's count.
      settings = functools.partial(settings, known=state.round)

    # Correct the gradient, run the optimizer, and apply the gain and the decay.
    grads, sizes = method.correct(updates, state.outer[1], params, extra)
    traits, step, inner = _run_optimizer(method, grads, state, params, extra)
    if outer == 'auto' and not is_muon and workers > 1:
      _warn_of_muon(traits)
    if workers > 1 and not isinstance(outer, str):
      _warn_of_outer(
        method, outer, state.outer[-1], leaves.communicated(params)
      )
    _, outer_gain, gain = settings(state.round)
    steps = step_gain.scale_steps(step.steps, traits, gain)
    steps = introspection.add_decay(steps, step.decay)
    divisors = _outer_gain_by_leaf(method, outer, traits, outer_gain)
    shorter = jax.tree.map(
      lambda u, a: (u / a).astype(u.dtype),
      optimizer_traits.trained_leaves(steps, traits),
      divisors,
    )
    local = leaves.merge(shorter, leaves.merge(steps, step.updates))

    # A server does not see the gradients. Muon ends at a higher loss with a measured gain.
    keeps_gain = 'cut' in extra or is_muon or not isinstance(outer, str)

    # Exchange at the end of a round. Frozen leaves take no part.
    def send(moved, state, anchor, **extra):
      state = _with_fading_residual(
        state, traits, moved, is_muon, method.recipe
      )
      moved = leaves.merge(
        optimizer_traits.trained_leaves(moved, traits),
        optax.tree.zeros_like(moved),
      )
      if workers > 1 and not keeps_gain:
        moved, state = round_gain.with_measured_gain(
          method,
          moved,
          state,
          leaves.merge(anchor, params),
          (grads, step.state),
          (gain, outer_gain),
          extra,
        )
      # The outer optimizer multiplies all leaves by the same a.
      common = settings(pipeline.exchange_count(state)).outer_gain
      mean, state, _ = senders[is_muon].send(
        moved, traits, state, anchor, sizes, extra
      )
      rescaled = jax.tree.map(
        lambda p, a: p if a is common else (a / common * p).astype(p.dtype),
        optimizer_traits.trained_leaves(mean, traits),
        _outer_gain_by_leaf(method, outer, traits, common),
      )
      return leaves.merge(rescaled, mean), state

    rounds = _catalog_rounds(method, settings, (local, inner), send)
    updates, state = rounds.update(updates, state, params, **extra)
    frozen = jax.tree.map(
      lambda x, u: u if x.is_frozen else None, traits, steps
    )
    return leaves.merge(frozen, updates), state

  return Transform(init, update)


def _warn_of_outer(
  method: pipeline.UpdatePipeline, outer: Any, state: Any, x: PyTree
) -> None:
  if membership.has_builtin_method(state):
    traced = introspection.TracedOptimizer(outer, x, state, x, {})
    optimizer_traits.warn_of_extra_bytes(
      'local_steps: outer', traced, method.axis_name
    )


def _warn_of_muon(traits: PyTree) -> None:
  """Muon's settings need a larger state, so 'auto' cannot choose them for a stored run."""
  if any(x.is_any_muon for x in jax.tree.leaves(traits)):
    warnings.warn(
      "local_steps: the optimizer orthogonalizes its steps as Muon does, but gets AdamW's outer "
      "settings; pass outer='muon' in a new run, or outer='other' to keep these and their state",
      stacklevel=3,
    )


def _settings(
  method: pipeline.UpdatePipeline,
  outer: Outer,
  is_muon: bool,
  workers: int,
  done: Any,
  known: Any = None,
) -> Settings:
  """Returns the settings after `known` rounds, or else `done`; see `Recipe` for their reasons."""
  done = done if known is None else known
  if not isinstance(outer, str):
    return Settings(outer)
  sgd = functools.partial(
    optax.sgd, nesterov=True, accumulator_dtype=method.state_dtype
  )
  if workers == 1:
    return Settings(sgd(1.0, 0.0))

  # The settings from the short period on
  recipe = method.recipe
  short = min(method.period, recipe.short_period)
  shortness = short / min(method.period, recipe.long_period)
  rate = recipe.outer_learning_rate
  outer_gain = rate / (1 - recipe.outer_momentum)
  if is_muon:
    rate = shortness**recipe.muon_rate_exponent
    outer_gain = recipe.muon_outer_gain

  # Toward a period of 1 the rate approaches the outer gain, which leaves no momentum.
  rate = outer_gain * (rate / outer_gain) ** math.log(
    short, recipe.short_period
  )
  if not is_muon:
    warmup = recipe.outer_warmup * short / method.period
    outer_gain = 1 + (outer_gain - 1) * jnp.minimum(done / warmup, 1)
    rate = jnp.minimum(rate, outer_gain)
  gain = jnp.minimum(workers**recipe.gain_exponent, outer_gain)
  return Settings(
    outer=sgd(rate, 1 - rate / outer_gain),
    outer_gain=outer_gain,
    gain=shortness**recipe.damping_exponent * gain,
  )


def _outer_gain_by_leaf(
  method: pipeline.UpdatePipeline, outer: Outer, traits: PyTree, outer_gain: Any
) -> PyTree:
  """Returns the a of each leaf that is not frozen. SGD with momentum has its own."""
  own = outer_gain
  if isinstance(outer, str) and collectives.worker_count(method.axis_name) > 1:
    periods, gains = zip(*method.recipe.linear_outer_gains, strict=True)
    own = float(np.interp(method.period, periods, gains))
  return jax.tree.map(
    lambda leaf: own if leaf.is_linear_momentum else outer_gain,
    optimizer_traits.trained_leaves(traits, traits),
  )


def _catalog_rounds(
  method: pipeline.UpdatePipeline,
  settings: Callable[[Any], Settings],
  result: tuple[PyTree, Any],
  send: Any,
) -> Transform:
  """Returns the catalog's rounds, around a local step whose result is known."""
  local = Transform(lambda params: result[1], lambda *args, **extra: result)
  negate = optax.scale(-1)  # A pseudo-gradient points against the steps.
  exchange = Transform(method.init_exchange, send)

  def after(done):
    return optax.chain(negate, exchange, negate, settings(done).outer)

  # A server runs this part alone, so it counts the rounds in its own state.
  def update(updates, state, params=None, **extra):
    return after(pipeline.exchange_count(state[1])).update(
      updates, state, params, **extra
    )

  outer = skip_empty(
    Transform(after(0).init, update), axis_name=method.axis_name
  )
  return local_steps(local, outer, int(method.period))


def _run_optimizer(
  method: pipeline.UpdatePipeline,
  grads: PyTree,
  state: LocalStepsState,
  params: PyTree,
  extra: dict[str, Any],
) -> tuple[PyTree, introspection.Step, Any]:
  """Runs the optimizer, with Muon's slow momentum. Returns the guesses, the step and its state."""
  stored = state.inner
  # Under a server, a worker does not count the rounds.
  is_first = 'cut' not in extra and (state.round == 0) & (state.step == 0)
  has_averages = isinstance(stored[0], SlowMomentumState)
  averages, (inner, empty) = stored if has_averages else (None, stored)
  extra = {
    name: x
    for name, x in extra.items()
    if name not in ('control', 'round_step')
  }
  if averages is None or collectives.worker_count(method.axis_name) == 1:
    traced = method.trace(grads, inner, params, extra)
    method.leave_dense(traced, is_first)
    step = traced.step()
  else:
    floats = leaves.communicated(grads, params)
    grads = leaves.merge(collectives.vary_like(floats, averages.slow), grads)
    traced = method.trace(grads, inner, params, extra)
    method.leave_dense(traced, is_first)
    by_leaf = jax.tree.map(SlowMomentumState, averages.slow, averages.usual)
    step = traced.step(
      functools.partial(_with_slow_momentum, method.recipe), by_leaf
    )
    averages = SlowMomentumState(
      slow=jax.tree.map(lambda _, x: x.slow, floats, step.memory),
      usual=jax.tree.map(lambda _, x: x.usual, floats, step.memory),
    )
  stored = step.state, empty
  return traced.traits, step, (averages, stored) if has_averages else stored


def _with_slow_momentum(
  recipe: Recipe, gradient: jax.Array, averages: SlowMomentumState
) -> tuple[jax.Array, SlowMomentumState]:
  """Replaces the momentum that a leaf's gradient enters by a slower one, as in MT-DAO.

      g' = g + m_0.97 - m_0.9

  Here m_b is the moving average of the gradient with decay b. The fresh gradient keeps the
  slower momentum from oscillating.
  """
  # A guard may also discard the optimizer's state afterward.
  finite = jnp.where(jnp.isfinite(gradient), gradient, 0).reshape(
    averages.slow.shape
  )
  slow = optax.tree.update_moment(finite, averages.slow, recipe.slow_decay, 1)
  usual = optax.tree.update_moment(
    finite, averages.usual, recipe.usual_decay, 1
  )
  mixed = gradient + (slow - usual).reshape(gradient.shape)
  return mixed.astype(gradient.dtype), SlowMomentumState(slow, usual)


def _with_fading_residual(
  state: pipeline.SenderState,
  traits: PyTree,
  moved: PyTree,
  is_muon: bool,
  recipe: Recipe,
) -> pipeline.SenderState:
  """Lets the residual decay in Muon's matrices, and in leaves that have rested for a round.

  Otherwise it also holds the steps of rare entries, and what must be taken back from unused ones.
  At a learning rate of 0, plain signs would pass those on for hundreds of rounds.
  """
  has_state = any(x.is_muon for x in jax.tree.leaves(traits))

  @shards.part_of_exchange
  def fade(leaf, step, residual):
    if is_muon and (leaf.is_muon if has_state else leaf.is_matrix):
      return recipe.residual_decay * residual
    if leaf.is_linear:
      return residual
    faded = recipe.residual_decay * residual
    return jnp.where(jnp.any(step != 0), residual, faded)

  return pipeline.map_residual(
    fade, traits, state, leaves.pruned(moved, traits)
  )


def _adopt_external_changes(
  state: LocalStepsState, params: PyTree, recipe: Recipe
) -> LocalStepsState:
  """Starts a round from the program's parameters, where it has changed them, as by loading."""
  floats = leaves.communicated(params)
  leaves.require_same_leaves(floats, state.anchor, 'anchor')
  collectives.require_varying_like(params, state.anchor)

  # Entry by entry, since a reduction over shards would be a collective that nothing orders
  # with those of the forward pass. On CPU, that can deadlock.
  def adopt(anchor, x):
    eps = float(jnp.finfo(x.dtype).eps)
    share = max(recipe.change_in_weights, 8 * eps)
    # The last term covers the rounding of the update that ended the round.
    rounding = jnp.where(state.round == 0, 0, share * jnp.abs(anchor) + eps)
    return jnp.where(jnp.abs(x - anchor) > rounding, x, anchor)

  def start(anchor):
    return jax.tree.map(adopt, anchor, collectives.assume_equal(floats))

  if offload.is_offloaded(state.anchor):
    (anchor,) = offload.run_on_device(
      state.step == 0, lambda x: (start(x),), (state.anchor,)
    )
    return state._replace(anchor=anchor)
  return state._replace(anchor=run_if(state.step == 0, start, state.anchor))

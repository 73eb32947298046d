"""Runs a method that exchanges once per round, and applies outer momentum to the result.

    every step       y <- y + (g u + d) / a,   a = r / (1 - b)
    end of a round   p = exchange(x - y);   m <- b m + p;   x <- x - r (p + b m)

Over time the outer steps multiply p by a, so the weight decay d ends up as in dense training. The
gain g is 1 for SGD. For normalized steps it is f min(W^(1/3), a), or more by `round_gain`.

    optimizer   period       a      r      f
    Muon        1            1.85   1.85   1
                8            1.85   1      1
                36 or more   1.85   1      0.64
    others      1            1.6    1.6    1
                8            1.6    0.4    1
                36 or more   1.6    0.4    0.64

Between these periods, r and f follow power laws. For optimizers other than Muon, a warms up
linearly from 1 over 64 rounds or 512 steps, whichever ends first, and r never exceeds a.

SGD with momentum uses the same b, but divides its local steps by a' instead of a, and multiplies p
by a' / a. Here a' is 1 up to a period of 2, and rises linearly to 1.6 at a period of 8.

An exchange adds 0.3 of the residual instead of half with Muon, and with a measured gain up to a
period of 4.
"""

from __future__ import annotations

import dataclasses
import functools
import math
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jax_dsgd import collectives
from jax_dsgd._internal import leaves, membership, shards, stacks, tags
from jax_dsgd._internal.formats import stored_nodes
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd._internal.optimizers import fronts
from jax_dsgd._internal.optimizers.introspection import (
  Step,
  TracedOptimizer,
  add_decay,
)
from jax_dsgd.transforms._base.active import skip_empty
from jax_dsgd.transforms._base.arguments import require_params
from jax_dsgd.transforms._base.updates import run_if
from jax_dsgd.transforms._local import offload
from jax_dsgd.transforms._local.steps import LocalStepsState, local_steps
from jax_dsgd.transforms._methods import (
  dual,
  optimizer_traits,
  round_gain,
  shared_norm,
  statistics,
  step_gain,
)
from jax_dsgd.transforms._methods.optimizer_traits import trained_leaves
from jax_dsgd.transforms._methods.pipeline import UpdatePipeline
from jax_dsgd.transforms._methods.recipe import Recipe
from jax_dsgd.transforms._methods.sender import (
  SenderState,
  exchange_count,
  exchange_state,
  map_residual,
  with_channel,
)

Transform = optax.GradientTransformationExtraArgs
Outer = str | optax.GradientTransformation


class Settings(NamedTuple):
  """The outer optimizer, and the length of local steps."""

  outer: optax.GradientTransformation
  outer_gain: Any = 1.0  # a, by which the outer steps multiply over time
  gain: Any = 1.0  # g, of normalized steps


class SlowMomentumState(NamedTuple):
  """Two moving averages of the gradient, in float32."""

  slow: PyTree
  usual: PyTree

  optimizer_fields = ()  # See `checkpoint.from_dense`


def in_rounds(
  method: UpdatePipeline, outer: Outer, slow_exchange: Transform
) -> Transform:
  """Exchanges once per round. `slow_exchange` sends a smaller share of the residual."""
  senders = method, dataclasses.replace(method, exchange=slow_exchange)
  is_short = (method.period or 1) <= method.recipe.short_period / 2

  def init(params):
    inner = method.optimizer.init(params)
    has_muon = bool(leaves.nodes(inner, optax.contrib.MuonState))
    is_muon = outer == 'muon' or (outer == 'auto' and has_muon)
    inner = inner, shared_norm.init_norms(params), round_gain.init_gain(params)
    if is_muon:
      floats = leaves.communicated(params)
      averages = SlowMomentumState(leaves.zeros(floats), leaves.zeros(floats))
      inner = averages, inner
    settings = functools.partial(_settings, method, outer, is_muon, 1)
    return _as_local_steps(method, settings, (None, inner), None).init(params)

  @tags.tag_axes(method.axis_name)
  @fronts.method_update
  def update(updates, state, params=None, **extra):
    require_params('local_steps', params)
    stored_nodes.require_current(state)
    is_muon = isinstance(state.inner[0], SlowMomentumState)
    workers, recipe = method.workers, method.recipe
    has_server = 'cut' in extra  # Only a policy's server passes this keyword.
    if not (has_server or tags.is_anchor_current.value):
      state = _adopt_external_changes(state, params, recipe)
    rounds_done = state.round

    # Only a server counts rounds by the exchanges, which `optax.tree.set(count=...)` may change.
    def settings(exchanges):
      done = exchanges if has_server else rounds_done
      return _settings(method, outer, is_muon, workers, done)

    # Correct the gradient, and run the optimizer.
    own = {k: x for k, x in extra.items() if k not in ('control', 'round_step')}
    traced, step, inner, sharing, exchange = _run_optimizer(
      method, updates, state, params, own
    )
    _, (optimizer_state, norms, measured) = _split_inner(inner)
    traits = traced.traits
    if workers > 1 and outer == 'auto' and not is_muon:
      _refuse_other_muon(traits)
    if workers > 1 and not isinstance(outer, str):
      _warn_of_outer(method, outer, state.outer[-1], params)

    # The local step is (g u + d) / a.
    _, outer_gain, gain = settings(rounds_done)
    signs = None
    # A server does not see the gradients. Muon ends at a higher loss with a measured gain.
    if workers > 1 and isinstance(outer, str) and not (has_server or is_muon):
      is_real = not tags.is_shape_only_trace.value
      if is_real and not traced.communicates(method.axis_name):
        signs = round_gain.sample_signs(method, traced, step.steps)
    if signs is not None:
      gain = round_gain.gains_by_entry(
        method, measured, traced, step, updates, params, gain
      )
    steps = step_gain.scale_steps(step.steps, traits, gain)
    steps = method.follow_dual(steps, traced, step.state, exchange, outer_gain)
    steps = add_decay(steps, step.decay)
    shorter = jax.tree.map(
      lambda u, a: (u / a).astype(u.dtype),
      trained_leaves(steps, traits),
      _outer_gain_by_leaf(method, outer, traits, outer_gain),
    )
    local = leaves.merge(shorter, leaves.merge(steps, step.updates))

    if has_server:
      sharing = dataclasses.replace(
        sharing, moments=[], norm_message=None, senders=1
      )
    # Inside the loop that ends a round, the margins would take three copies of the model on GPUs.
    margins = sharing.margins(sharing.take(optimizer_state))
    shared = sharing, margins, norms

    # At the end of a round, exchange the displacement y - x. Frozen leaves take no part.
    def send(delta, state, anchor, **extra):
      state = with_channel(state, ())
      state = _decay_residual(state, traits, delta, is_muon, recipe)
      zeros = optax.tree.zeros_like(delta)
      delta = leaves.merge(trained_leaves(delta, traits), zeros)
      new_gain = measured
      if signs is not None:
        new_gain, state = round_gain.measure(
          method, measured, signs, state, extra
        )
      # The outer optimizer multiplies all leaves by the same a.
      common = settings(exchange_count(state)).outer_gain
      sender = senders[is_muon or (is_short and signs is not None)]
      sent, averages = sender.send_steps(
        delta, traits, state, anchor, extra, shared
      )
      rescaled = jax.tree.map(
        lambda p, a: p if a is common else (a / common * p).astype(p.dtype),
        trained_leaves(sent.result, traits),
        _outer_gain_by_leaf(method, outer, traits, common),
      )
      found = collectives.vary_like_any((averages, new_gain), rounds_done)
      state = with_channel(sent.state, () if has_server else found)
      return leaves.merge(rescaled, sent.result), state

    rounds = _as_local_steps(method, settings, (local, inner), send)
    if not has_server:
      nothing = statistics.Averages(margins, margins, norms), measured
      nothing = collectives.vary_like_any(nothing, rounds_done)
      state = _carrying(state, exchange, nothing)
    updates, state = rounds.update(updates, state, params, **extra)
    if not has_server:
      state = _apply_averages(state, sharing)
    frozen = jax.tree.map(
      lambda x, u: u if x.is_frozen else None, traits, steps
    )
    return leaves.merge(frozen, updates), state

  return Transform(init, update)


def _carrying(state: Any, sender: SenderState, found: Any) -> LocalStepsState:
  """Gives the outer state a place in which the end of a round leaves what it has found."""
  first, _, *others = state.outer
  return state._replace(outer=(first, with_channel(sender, found), *others))


def _apply_averages(state: Any, sharing: statistics.Sharing) -> LocalStepsState:
  """Undoes `_carrying`. If a round has ended, the inner state takes what it has found."""
  averages, gain = exchange_state(state.outer[1]).exchange.channel
  slow, (inner, norms, _) = _split_inner(state.inner)
  # In other steps, the targets are the moments' own margins.
  inner = statistics.put(sharing.fit(sharing.take(inner), averages), inner)
  inner = inner, leaves.select(state.step == 0, averages.norms, norms), gain
  inner = inner if slow is None else (slow, inner)
  return _carrying(state._replace(inner=inner), state.outer[1], ())


def _split_inner(inner: Any) -> tuple[Any, Any]:
  """Returns Muon's averages or None, and the states of the optimizer, the norms and the gain."""
  return inner if isinstance(inner[0], SlowMomentumState) else (None, inner)


def _warn_of_outer(
  method: UpdatePipeline, outer: Any, state: Any, params: PyTree
) -> None:
  """Warns if the user's outer optimizer is itself a method, which exchanges once more."""
  if membership.has_builtin_method(state):
    x, name = leaves.communicated(params), 'local_steps: outer'
    traced = TracedOptimizer(outer, x, state, x, {})
    optimizer_traits.warn_of_extra_bytes(name, traced, method.axis_name)


def _refuse_other_muon(traits: PyTree) -> None:
  """Raises for a Muon that `init` has not recognized, since its settings need a larger state."""
  if any(x.is_any_muon for x in jax.tree.leaves(traits)):
    raise ValueError(
      "local_steps: the optimizer orthogonalizes its steps as Muon does, so pass outer='muon'; "
      "a stored state that has AdamW's outer settings resumes with outer='other'"
    )


def _settings(
  method: UpdatePipeline, outer: Outer, is_muon: bool, workers: int, done: Any
) -> Settings:
  """Returns the settings of the module's table after `done` rounds."""
  if not isinstance(outer, str):
    return Settings(outer)
  sgd = functools.partial(
    optax.sgd, nesterov=True, accumulator_dtype=method.state_dtype
  )
  if workers == 1:
    return Settings(sgd(1.0, 0.0))

  # These settings hold for a period of at least `short_period`.
  recipe, period = method.recipe, method.period or 1
  short = min(period, recipe.short_period)
  shortness = short / min(period, recipe.long_period)
  rate = recipe.outer_learning_rate
  outer_gain = rate / (1 - recipe.outer_momentum)
  if is_muon:
    rate, outer_gain = 1.0, recipe.muon_outer_gain

  # Toward a period of 1 the rate approaches the outer gain, which leaves no momentum.
  exponent = math.log(short, recipe.short_period)
  rate = outer_gain * (rate / outer_gain) ** exponent
  if not is_muon:
    warmup = recipe.outer_warmup * short / period
    outer_gain = 1 + (outer_gain - 1) * jnp.minimum(done / warmup, 1)
    rate = jnp.minimum(rate, outer_gain)
  gain = jnp.minimum(workers**recipe.gain_exponent, outer_gain)
  return Settings(
    outer=sgd(rate, 1 - rate / outer_gain),
    outer_gain=outer_gain,
    gain=shortness**recipe.damping_exponent * gain,
  )


def _outer_gain_by_leaf(
  method: UpdatePipeline, outer: Outer, traits: PyTree, outer_gain: Any
) -> PyTree:
  """Returns the outer gain a of each leaf that is not frozen, or a' for SGD with momentum."""
  own = outer_gain
  if isinstance(outer, str) and method.workers > 1:
    periods, gains = zip(*method.recipe.linear_outer_gains, strict=True)
    own = float(np.interp(method.period or 1, periods, gains))
  return jax.tree.map(
    lambda leaf: own if leaf.is_linear_momentum else outer_gain,
    trained_leaves(traits, traits),
  )


def _as_local_steps(
  method: UpdatePipeline,
  settings: Callable[[Any], Settings],
  result: tuple[PyTree, Any],
  send: Any,
) -> Transform:
  """Returns `transforms.local_steps` around a local step whose result is already known."""
  local = Transform(lambda params: result[1], lambda *args, **extra: result)
  negate = optax.scale(-1)  # A pseudo-gradient points against the steps.
  exchange = Transform(method.init_sender, send)

  def outer_step(exchanges):
    return optax.chain(negate, exchange, negate, settings(exchanges).outer)

  def update(updates, state, params=None, **extra):
    tx = outer_step(exchange_count(state[1]))
    return tx.update(updates, state, params, **extra)

  outer = Transform(outer_step(0).init, update)
  outer = skip_empty(outer, axis_name=method.axis_name)
  return local_steps(local, outer, int(method.period or 1))


def _run_optimizer(
  method: UpdatePipeline,
  grads: PyTree,
  state: LocalStepsState,
  params: PyTree,
  extra: dict[str, Any],
) -> tuple[TracedOptimizer, Step, Any, statistics.Sharing, SenderState]:
  """Runs stages 1 and 2, with Muon's slow momentum. The third result is the new inner state."""
  # Under a server, a worker does not count the rounds.
  is_first = 'cut' not in extra and (state.round == 0) & (state.step == 0)
  averages, (inner, norms, gain) = _split_inner(state.inner)
  floats = leaves.communicated(grads, params)
  slow = averages if method.workers > 1 else None
  if slow is not None:
    grads = leaves.merge(collectives.vary_like(floats, slow.slow), grads)
  traced = method.trace_optimizer(grads, inner, params, extra)
  grads, sender = method.correct_gradient(traced, state.outer[1])
  method.convert_dense_moments(traced, is_first)
  sharing, norms = method.share_statistics(traced, grads, norms, state.round)
  if slow is None:
    step = traced.step()
  else:
    correct = functools.partial(_with_slow_momentum, method.recipe)
    step = traced.step(correct, jax.tree.map(SlowMomentumState, *slow))
    averages = SlowMomentumState(
      slow=jax.tree.map(lambda _, x: x.slow, floats, step.memory),
      usual=jax.tree.map(lambda _, x: x.usual, floats, step.memory),
    )
  stored = step.state, norms, gain
  stored = stored if averages is None else (averages, stored)
  return traced, step, stored, sharing, sender


def _with_slow_momentum(
  recipe: Recipe, gradient: jax.Array, averages: SlowMomentumState
) -> tuple[jax.Array, SlowMomentumState]:
  """Replaces the momentum that a leaf's gradient enters by a slower one (arXiv 2510.05361).

      g' = g + m_0.97 - m_0.9

  Here m_b is the moving average of the gradient with decay b. The fresh gradient keeps the
  slower momentum from oscillating. The change comes after any clipping in the optimizer.
  """
  # A guard that discards a non-finite step would not reset these averages.
  g = jnp.where(jnp.isfinite(gradient), gradient, 0)
  g = g.reshape(averages.slow.shape)
  slow = optax.tree.update_moment(g, averages.slow, recipe.slow_decay, 1)
  usual = optax.tree.update_moment(g, averages.usual, recipe.usual_decay, 1)
  # Muon normalizes any remainder, so an idle leaf would go on moving for three times as long.
  mixed = gradient + jnp.any(g != 0) * (slow - usual).reshape(gradient.shape)
  return mixed.astype(gradient.dtype), SlowMomentumState(slow, usual)


def _decay_residual(
  state: SenderState,
  traits: PyTree,
  delta: PyTree,
  is_muon: bool,
  recipe: Recipe,
) -> SenderState:
  """Multiplies the residual by 0.7 in Muon's matrices, and in normalized leaves that stood still.

  Other leaves keep their residual, since it holds the steps of rare entries. So does a matrix whose
  dual variable is in use, since its terms must cancel over the workers. At a learning rate of 0,
  however, plain signs would go on sending a residual for hundreds of rounds.
  """
  has_state = any(x.is_muon for x in jax.tree.leaves(traits))

  @shards.part_of_exchange
  def moves(leaf, _, step):
    return jnp.any(step != 0), None

  def fade(leaf, has_moved, is_open, residual):
    if leaf.is_linear:
      return residual
    if is_muon and (leaf.is_muon if has_state else leaf.is_matrix):
      has_moved &= is_open
    return jnp.where(has_moved, residual, recipe.residual_decay * residual)

  moved, _ = stacks.map_alike(moves, traits, leaves.pruned(delta, traits))
  gates = jax.tree.map(lambda _: False, traits)
  if isinstance(state, dual.DualState):
    gates = jax.tree.structure(traits).unflatten(dual.is_open(state))
  return map_residual(fade, traits, state, moved, gates)


def _adopt_external_changes(
  state: LocalStepsState, params: PyTree, recipe: Recipe
) -> LocalStepsState:
  """Starts a round from the program's parameters, where it has changed them, as by loading."""
  floats = leaves.communicated(params)
  leaves.require_same_leaves(floats, state.anchor, 'anchor')
  collectives.require_varying_like(params, state.anchor)

  # Each entry is tested alone. A reduction over shards would be a collective that nothing orders
  # with those of the forward pass, which can deadlock on a CPU.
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

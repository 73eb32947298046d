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
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jax_dsgd import collectives
from jax_dsgd._internal import (
  buffers,
  leaves,
  membership,
  shards,
  sketches,
  stacks,
  tags,
)
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd._internal.optimizers.branches import run_if
from jax_dsgd._internal.optimizers.introspection import (
  Step,
  TracedOptimizer,
  add_decay,
)
from jax_dsgd.transforms._base import sparse
from jax_dsgd.transforms._base.active import skip_empty
from jax_dsgd.transforms._base.arguments import require_params
from jax_dsgd.transforms._base.control import control_field
from jax_dsgd.transforms._base.schedule import Schedule
from jax_dsgd.transforms._gradients import dual_rules
from jax_dsgd.transforms._local import offload, steps
from jax_dsgd.transforms._local.sync import Synchronization
from jax_dsgd.transforms._methods import (
  dual,
  flat_outer,
  optimizer_traits,
  round_gain,
  shared_norm,
  states,
  statistics,
)
from jax_dsgd.transforms._methods.communicate import communicate
from jax_dsgd.transforms._methods.exchanges import Exchange, Message
from jax_dsgd.transforms._methods.local_step import Local, local_step
from jax_dsgd.transforms._methods.method import Extra, Method, Taken
from jax_dsgd.transforms._methods.optimizer_traits import trained_leaves
from jax_dsgd.transforms._methods.recipe import Recipe
from jax_dsgd.transforms._methods.states import SlowMomentumState, Working

Transform = optax.GradientTransformationExtraArgs
Outer = str | optax.GradientTransformation
# These values of `outer` take Muon's settings if the state is Muon's.
_BY_OPTIMIZER = ('auto', 'flat')


class Settings(NamedTuple):
  """The outer optimizer, and the length of local steps."""

  outer: optax.GradientTransformation
  outer_gain: Any = 1.0  # a, by which the outer steps multiply over time
  gain: Any = 1.0  # g, of normalized steps


@dataclasses.dataclass(frozen=True, kw_only=True)
class Rounds(Method):
  """A method that exchanges once per round.

  Attributes:
    outer: the user's argument `outer`.
    slow_exchange: like `exchange`, but it sends a smaller share of the residual.
    is_muon: whether the state has Muon's slow momentum, and so takes Muon's settings.
  """

  outer: Outer
  slow_exchange: Exchange
  is_muon: bool = False
  has_own_models = True

  def run_optimizer(
    self, traced: TracedOptimizer, working: Working
  ) -> tuple[Step, Working]:
    if working.slow is None or self.workers == 1:
      return traced.step(), working
    count = working.round * self.period + working.step
    correct = functools.partial(_with_slow_momentum, self.recipe, count)
    step = traced.step(correct, jax.tree.map(SlowMomentumState, *working.slow))
    averages = SlowMomentumState(
      slow=jax.tree.map(lambda _, x: x.slow, traced.traits, step.memory),
      usual=jax.tree.map(lambda _, x: x.usual, traced.traits, step.memory),
    )
    return step, working._replace(slow=averages)

  def kept_residual(self, message: Message, working: Working) -> PyTree:
    factors = _residual_factors(self, message, working)
    of_method = super().kept_residual

    def keep(residual):
      faded = working.with_residual(optax.tree.mul(factors, residual))
      return optax.tree.cast_like(of_method(message, faded), residual)

    residual = working.residual
    return run_if(
      buffers.once(residual) if message.is_in_loop else True, keep, residual
    )

  def outer_gain(self, working: Working) -> Any:
    return _settings(self, self.workers, working.round).outer_gain

  def init_gain(self, params: PyTree) -> Any:
    return round_gain.init_gain(params)

  def before_moments(
    self, traced: TracedOptimizer, grads: PyTree, working: Working, extra: Extra
  ) -> TracedOptimizer:
    # Under a server, a worker does not count the rounds.
    is_first = 'cut' not in extra and (working.round == 0) & (working.step == 0)
    return self.with_own_moments(traced, is_first)

  def read_gradient(self, grad: jax.Array) -> jax.Array:
    return round_gain.sample(grad, self.recipe)

  def gradient_sums(self, traced: TracedOptimizer) -> PyTree:
    return round_gain.gradient_sums(self, traced)

  def gains(self, taken: Taken, working: Working) -> tuple[PyTree, Any]:
    traced, step, grads, sums, params, extra = taken
    least = _settings(self, self.workers, working.round).gain
    # A server does not see the gradients. Muon ends at a higher loss with a measured gain.
    is_fixed = 'cut' in extra or self.is_muon or not isinstance(self.outer, str)
    if is_fixed or not self.has_peers or traced.communicates(self.axis_name):
      return least, None
    signs = round_gain.sample_signs(self, traced, sums, step.steps)
    if signs is None:
      return least, None
    args = working.gain, traced, step, grads, params, least
    return round_gain.gains_by_entry(self, *args), signs

  def measure_gain(
    self, working: Working, message: Message, header: PyTree
  ) -> Working:
    return round_gain.measure(self, working, message.signs, message.extra)


def in_rounds(method: Rounds) -> Transform:
  """Returns the transform of the module's recurrence."""

  def init(params):
    inner = method.optimizer.init(params)
    has_muon = bool(leaves.nodes(inner, optax.contrib.MuonState))
    is_muon = method.outer == 'muon' or (
      method.outer in _BY_OPTIMIZER and has_muon
    )
    slow = None
    if is_muon:
      averages = SlowMomentumState(*[leaves.communicated(params)] * 2)
      slow = optax.tree.cast(leaves.zeros(averages), method.state_dtype)
    anchor, _, outer = _for_server(method, None).init(params)
    working = states.from_outer(outer)._replace(
      optimizer=inner,
      gain=method.init_gain(params),
      norms=shared_norm.init_norms(params),
      slow=slow,
      anchor=anchor,
      step=jnp.zeros((), jnp.int32),
      round=jnp.zeros((), jnp.int32),
    )
    return collectives.vary_like_any(working, params)

  def update(updates, working, params, extra):
    require_params('local_steps', params)
    round_step = extra.pop('round_step', None)
    rounds = dataclasses.replace(method, is_muon=working.slow is not None)
    cut = extra.get('cut')  # Only a policy's server passes this keyword.
    if not (cut or tags.is_anchor_current.value):
      working = _adopt_external_changes(working, params, method.recipe)
    collectives.require_varying_like(params, working.anchor)

    local, updates, working = _step(rounds, updates, working, params, extra)
    if cut:
      server = _for_server(rounds, local)
      steps.record_cut(cut, updates, server, method.period, extra)
      working = working._replace(step=working.step + 1)
    else:
      args = params, round_step, extra
      updates, working = _end_step(rounds, local, updates, working, *args)
    frozen = jax.tree.map(
      lambda x, u: u if x.is_frozen else None,
      local.traced.traits,
      add_decay(local.steps, local.plain.decay),
    )
    return leaves.merge(frozen, updates), working

  return method.transform(init, update, states.ROUNDS)


def _step(
  method: Rounds, grads: PyTree, working: Working, params: PyTree, extra: Extra
) -> tuple[Local, PyTree, Working]:
  """Returns the local step, its updates (g u + d) / a, and the new state."""
  if working.slow is not None and method.workers > 1:
    floats = leaves.communicated(grads, params)
    floats = collectives.vary_like(floats, working.slow.slow)
    grads = leaves.merge(floats, grads)
  own = {name: x for name, x in extra.items() if name != 'control'}
  local, new = local_step(method, grads, working, params, own)
  new, traits = new._replace(norms=local.norms), local.traced.traits
  if method.workers > 1:
    _check_outer(method, traits, working.outer, params)

  whole = add_decay(local.steps, local.plain.decay)
  shorter = jax.tree.map(
    lambda u, a: (u / a).astype(u.dtype),
    trained_leaves(whole, traits),
    _outer_gain_by_leaf(method, traits, method.outer_gain(working)),
  )
  updates = leaves.merge(shorter, leaves.merge(whole, local.plain.updates))
  if 'cut' in extra:
    new = new._replace(dual=working.dual)

  # `control` may give this worker fewer steps per round.
  if (most := control_field(extra, 'steps')) is not None:
    both = [(x.optimizer, x.slow, x.norms) for x in (new, working)]
    updates, kept = sparse.step_if(working.step < most, updates, *both)
    new = new._replace(optimizer=kept[0], slow=kept[1], norms=kept[2])
  return local, updates, new


def _end_step(
  method: Rounds,
  local: Local,
  updates: PyTree,
  working: Working,
  params: PyTree,
  round_step: Any,
  extra: Extra,
) -> tuple[PyTree, Working]:
  """Counts a step. If it ends a round, the workers take the outer step and share statistics."""
  sharing = local.sharing
  # Inside the loop that ends a round, the margins would take three copies of the model on GPUs.
  margins = sharing.margins(sharing.take(local.plain.state))
  nothing = statistics.Averages(margins, margins, local.norms)

  # With `round_step` or across sites, Python decides when a round ends.
  is_in_loop = round_step is None and collectives.cut_axis.value is None

  def outer_step(updates, state, params=None, **extra) -> tuple[PyTree, Any]:
    own = state[0]._replace(norms=local.norms, round=working.round)
    message = Message(updates, local.traced.traits, params, extra, local.signs)
    message = message._replace(is_in_loop=is_in_loop)
    v, averages, own = _outer_step(method, message, own, sharing, margins)
    found = averages, own.gain
    averages, gain = collectives.vary_like_any(found, working.round)
    return v, (own._replace(gain=gain, norms=None, round=None), averages)

  # The loop that ends a round carries only what changes there.
  outside = ('optimizer', 'slow', 'norms', 'anchor', 'step', 'round')
  carry: Any = working._replace(**dict.fromkeys(outside)), nothing
  carry = collectives.vary_like_any(carry, working.round)
  counted = steps.LocalStepsState(
    working.step, working.round, working.anchor, (), None, carry
  )
  synchronization = _synchronization(
    method, Transform(lambda params: carry, outer_step), is_in_loop
  )
  updates, counted = steps.end_step(
    synchronization, updates, counted, params, round_step, extra, method.period
  )

  # In other steps than the last, the targets are the moments' own margins.
  new, averages = counted.outer
  moments = sharing.fit(sharing.take(working.optimizer), averages)
  return updates, new._replace(
    optimizer=statistics.put(moments, working.optimizer),
    slow=working.slow,
    norms=leaves.select(counted.step == 0, averages.norms, working.norms),
    anchor=counted.anchor,
    step=counted.step,
    round=counted.round,
  )


def _outer_step(
  method: Rounds,
  message: Message,
  working: Working,
  sharing: statistics.Sharing,
  margins: jax.Array,
) -> tuple[PyTree, statistics.Averages, Working]:
  """Exchanges the pseudo-gradient x - y, and returns the step of the outer optimizer."""
  # Only a server counts rounds by the exchanges, which `optax.tree.set(count=...)` may change.
  done = working.count if working.round is None else working.round
  outer, outer_gain, _ = _settings(method, method.workers, done)

  # The exchange takes steps, which point against the pseudo-gradient. Frozen leaves take no part.
  traits, moved = message.traits, jax.tree.map(jnp.negative, message.tree)
  zeros = optax.tree.zeros_like(moved)
  moved = leaves.merge(trained_leaves(moved, traits), zeros)
  is_short = method.period <= method.recipe.short_period / 2
  if method.is_muon or (is_short and message.signs is not None):
    method = dataclasses.replace(method, exchange=method.slow_exchange)
  mean, averages, working = communicate(
    method, message._replace(tree=moved), working, sharing, margins
  )
  mean = buffers.after((working.memory, working.dual), mean)

  # The outer optimizer multiplies all leaves by the same a.
  def rescaled(p, a):
    return p if a is outer_gain else (a / outer_gain * p).astype(p.dtype)

  gains = _outer_gain_by_leaf(method, traits, outer_gain)
  own = jax.tree.map(rescaled, trained_leaves(mean, traits), gains)
  delta = optax.tree.scale(-1, leaves.merge(own, mean))
  v, new = optax.with_extra_args_support(outer).update(
    delta, working.outer, message.params, **message.extra
  )
  if method.outer == 'flat' and method.workers > 1:
    # Under SGD, flattening would amplify the noise of signs until idle layers move.
    chosen = jax.tree.map(lambda x: None if x.is_linear else x, traits)
    own = trained_leaves(leaves.pruned(v, chosen), chosen)
    v = leaves.merge(flat_outer.flatten(own, message.params, method.recipe), v)
  return v, averages, working._replace(outer=new)


def _for_server(method: Rounds, local: Local | None) -> Synchronization:
  """Returns the outer step on its stored tree. A server shares no statistics."""
  traits = local and local.traced.traits
  sharing = local and dataclasses.replace(
    local.sharing, moments=[], norm_message=None, senders=1
  )

  def init(params):
    outer = _settings(method, 1, 0).outer.init(params)
    return states.to_outer(method.init_exchange(params)._replace(outer=outer))

  def update(updates, state, params=None, **extra):
    assert sharing
    message = Message(updates, traits, params, extra)
    working = states.from_outer(state)
    v, _, working = _outer_step(
      method, message, working, sharing, sharing.margins({})
    )
    return v, states.to_outer(working)

  return _synchronization(method, Transform(init, update))


def _synchronization(
  method: Rounds, outer: Transform, in_place: bool = False
) -> Synchronization:
  """Returns the synchronization that moves all workers to the new anchor at the end of a round."""
  outer = skip_empty(outer, axis_name=method.axis_name)
  schedule = Schedule(method.period, delay=0, phases=None)
  return Synchronization(
    outer, schedule, pull=1.0, before_step=False, in_place=in_place
  )


def _check_outer(
  method: Rounds, traits: PyTree, outer_state: Any, params: PyTree
) -> None:
  """Refuses a Muon that `init` has not recognized. Warns of an outer optimizer that is a method."""
  has_muon = any(x.is_any_muon for x in jax.tree.leaves(traits))
  if method.outer in _BY_OPTIMIZER and has_muon and not method.is_muon:
    raise ValueError(
      "local_steps: the optimizer orthogonalizes its steps as Muon does, so pass outer='muon'; "
      "a stored state that has AdamW's outer settings resumes with outer='other'"
    )
  if not isinstance(method.outer, str) and membership.has_builtin_method(
    outer_state
  ):
    x, name = leaves.communicated(params), 'local_steps: outer'
    traced = TracedOptimizer(method.outer, x, outer_state, x, {})
    optimizer_traits.warn_of_extra_bytes(name, traced, method.axis_name)


def _settings(method: Rounds, workers: int, done: Any) -> Settings:
  """Returns the settings of the module's table after `done` rounds."""
  if not isinstance(method.outer, str):
    return Settings(method.outer)
  sgd = functools.partial(
    optax.sgd, nesterov=True, accumulator_dtype=method.state_dtype
  )
  if workers == 1:
    return Settings(sgd(1.0, 0.0))

  # These settings hold for a period of at least `short_period`.
  recipe, period, is_muon = method.recipe, method.period, method.is_muon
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
  method: Rounds, traits: PyTree, outer_gain: Any
) -> PyTree:
  """Returns the outer gain a of each leaf that is not frozen, or a' for SGD with momentum."""
  own = outer_gain
  if isinstance(method.outer, str) and method.workers > 1:
    periods, gains = zip(*method.recipe.linear_outer_gains, strict=True)
    own = float(np.interp(method.period, periods, gains))
  return jax.tree.map(
    lambda leaf: own if leaf.is_linear_momentum else outer_gain,
    trained_leaves(traits, traits),
  )


def _with_slow_momentum(
  recipe: Recipe,
  step: jax.Array,
  gradient: jax.Array,
  averages: SlowMomentumState,
) -> tuple[jax.Array, SlowMomentumState]:
  """Replaces the momentum that a leaf's gradient enters by a slower one (arXiv 2510.05361).

      g' = g + m_0.97 - m_0.9

  Here m_b is the moving average of the gradient with decay b. The fresh gradient keeps the
  slower momentum from oscillating. The change comes after any clipping in the optimizer.
  """
  # A guard that discards a non-finite step would not reset these averages.
  g = jnp.where(jnp.isfinite(gradient), gradient, buffers.ZERO)
  g = g.reshape(averages.slow.shape)
  old = leaves.at_least_float32(averages)
  slow = optax.tree.update_moment(g, old.slow, recipe.slow_decay, 1)
  usual = optax.tree.update_moment(g, old.usual, recipe.usual_decay, 1)
  # Muon normalizes any remainder, so an idle leaf would go on moving for three times as long.
  mixed = gradient + jnp.any(g != buffers.ZERO) * (slow - usual).reshape(
    gradient.shape
  )
  new = (
    sketches.rounded_at_random(x, averages.slow.dtype, step)
    for x in (slow, usual)
  )
  return mixed.astype(gradient.dtype), SlowMomentumState(*new)


def _residual_factors(
  method: Rounds, message: Message, working: Working
) -> PyTree:
  """Returns 0.7 for Muon's matrices and for normalized leaves that stood still, and else 1.

  Other leaves keep their residual, since it holds the steps of rare entries. So does a matrix whose
  dual variable is in use, since its terms must cancel over the workers. At a learning rate of 0,
  however, plain signs would go on sending a residual for hundreds of rounds.
  """
  traits = message.traits
  has_state = any(x.is_muon for x in jax.tree.leaves(traits))

  @shards.part_of_exchange
  def moves(leaf, _, step):
    return jnp.any(step != buffers.ZERO), None

  def fade(leaf, has_moved, is_open):
    if leaf.is_linear:
      return 1
    if method.is_muon and (leaf.is_muon if has_state else leaf.is_matrix):
      has_moved &= is_open
    return jnp.where(has_moved, 1, method.recipe.residual_decay)

  moved, _ = stacks.map_alike(moves, traits, message.tree)
  gates = jax.tree.map(lambda _: False, traits)
  if working.dual:
    gates = dual_rules.by_leaf(dual.is_open(working.dual), working.dual.dual)
  return jax.tree.map(fade, traits, moved, leaves.pruned(gates, traits))


def _adopt_external_changes(
  working: Working, params: PyTree, recipe: Recipe
) -> Working:
  """Starts a round from the program's parameters, where it has changed them, as by loading."""
  floats = leaves.communicated(params)
  leaves.require_same_leaves(floats, working.anchor, 'anchor')
  collectives.require_varying_like(params, working.anchor)

  # Each entry is tested alone. A reduction over shards would be a collective that nothing orders
  # with those of the forward pass, which can deadlock on a CPU.
  def adopt(anchor, x):
    eps = float(jnp.finfo(x.dtype).eps)
    share = max(recipe.change_in_weights, 8 * eps)
    # The last term covers the rounding of the update that ended the round.
    rounding = jnp.where(
      working.round == 0, buffers.ZERO, share * jnp.abs(anchor) + eps
    )
    return jnp.where(jnp.abs(x - anchor) > rounding, x, anchor)

  def start(anchor):
    return jax.tree.map(adopt, anchor, collectives.assume_equal(floats))

  if offload.is_offloaded(working.anchor):
    (anchor,) = offload.run_on_device(
      working.step == 0, lambda x: (start(x),), (working.anchor,)
    )
    return working._replace(anchor=anchor)
  return working._replace(
    anchor=run_if(working.step == 0, start, working.anchor)
  )

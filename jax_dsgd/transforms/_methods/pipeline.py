"""The stages of the methods that compress updates, in their order.

    1  correct the gradient      see `dual`
    2  run the optimizer         without its weight decay; see `shared_norm` for its clipping
    3  apply the gain            see `step_gain`
    4  exchange the steps        see `sender`, and `statistics` for what rides along
    5  add the weight decay

`every_step` and `delay` each run these stages. `rounds` has its own gain, and runs 5 before 4.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from typing import Any, TypeGuard

import jax
import jax.numpy as jnp
import optax
from scipy.sparse import csgraph

from jax_dsgd import collectives, topologies
from jax_dsgd._internal import checks, jax_flags, leaves, shards, tags
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd._internal.optimizers import fronts
from jax_dsgd._internal.optimizers.introspection import TracedOptimizer
from jax_dsgd.transforms._base.control import control_field
from jax_dsgd.transforms._gradients import dual_rules, mean_norm
from jax_dsgd.transforms._methods import (
  dual,
  gate,
  optimizer_traits,
  residual_decay,
  sender,
  shared_norm,
  statistics,
  step_gain,
  vote,
)
from jax_dsgd.transforms._methods.sender import SenderState, exchange_count


@dataclasses.dataclass(frozen=True, kw_only=True)
class UpdatePipeline(sender.Sender):
  """A sender of optimizer steps, with the stages before and after it.

  Attributes:
    name: the method's name, for errors and warnings.
    optimizer: the user's optimizer.
    gain: the user's argument `gain`.
    non_iid: the user's argument `non_iid`.
    anticipates: whether the residual corrects the gradient too, as it must if entries wait long.
    has_noisy_residual: whether an entry without steps can have a residual, as it does with signs.
    dual_gain: the step size of the dual variable; None for that of the recipe.
    state_dtype: the dtype in which the residual is stored; None for float32.
    decay_residual: the rule that is applied to the residual before each exchange.
    is_vote: whether the exchange is a vote, which measures the gain itself.
    graph: returns the topology, if a worker does not hear from all others.
  """

  name: str
  optimizer: optax.GradientTransformation
  gain: optimizer_traits.Gain
  non_iid: bool | str = False
  anticipates: bool = False
  has_noisy_residual: bool = True
  dual_gain: float | None = None
  state_dtype: Any = None
  decay_residual: residual_decay.Rule | None = None
  is_vote: bool = False
  graph: Callable[[], topologies.Topology] | None = None

  def __post_init__(self):
    name = self.name
    checks.transform(f'{name}: optimizer', self.optimizer)
    if self.non_iid != 'auto':
      kinds = "'auto', True or False"
      checks.instance(f'{name}: non_iid', self.non_iid, bool, kinds)
    optimizer_traits.check_gain(name, self.gain)
    if self.state_dtype is not None:
      dtype = getattr(self.state_dtype, '__name__', str(self.state_dtype))
      checks.choice(f'{name}: state_dtype', dtype, ('float32', 'bfloat16'))

  @property
  def workers(self) -> int:
    """The number of workers on the bound axis."""
    return collectives.worker_count(self.axis_name)

  def init_sender(self, params: PyTree) -> SenderState:
    """Returns the state of stages 1 and 4."""
    state = _cast_residual(self.state_dtype, super().init_sender(params))
    has_dual = self.non_iid
    if has_dual == 'auto' and not (self.period or self.mixes_models):
      # On one model, the mean of linear steps is the dense step on any data.
      has_dual = not optimizer_traits.is_known_linear(self.optimizer)
    return dual.init_dual(params, state, self.recipe) if has_dual else state

  def init_state(self, params: PyTree) -> Any:
    """Returns the packed states of the gain and of the sender."""
    agreement = step_gain.init_agreement(params)
    return self.pack_state(agreement, self.init_sender(params))

  def pack_state(self, agreement: Any, state: SenderState) -> Any:
    """Returns the stored pair (gain's state, sender's state). A vote stores only the latter."""
    return state if self.is_vote else (agreement, state)

  def unpack_state(self, packed: Any) -> tuple[Any, SenderState]:
    """Undoes `pack_state`."""
    return (None, packed) if self.is_vote else packed

  def correct_gradient(
    self, traced: TracedOptimizer, state: SenderState
  ) -> tuple[PyTree, SenderState]:
    """Stage 1: adds the dual variable to the gradient that the traced optimizer will get."""
    if self._corrects(state):
      residual = sender.residual_of(state) if self.anticipates else None
      args = state, traced, residual, self.axis_name, self.recipe
      state = dual.correct(*args, has_noisy_residual=self.has_noisy_residual)
    return traced.gradients(), state

  def follow_dual(
    self,
    steps: PyTree,
    traced: TracedOptimizer,
    inner: Any,
    state: SenderState,
    outer_gain: Any = 1,
  ) -> PyTree:
    """After stage 3, adds what stage 1 has left out, given the optimizer's new state."""
    traits = jax.tree.leaves(traced.traits)
    if not (
      self._corrects(state) and any(map(dual_rules.is_sign_like, traits))
    ):
      return steps
    rate = (self.dual_gain or self.recipe.dual_gain) / (self.period or 1)
    scales = dual.agreed_scales(state, self.axis_name) / (outer_gain * rate)
    momenta = traced.momenta(inner)
    return dual_rules.followed(
      traced.traits, steps, momenta, state.dual, scales
    )

  def _corrects(self, state: SenderState) -> TypeGuard[dual.DualState]:
    is_real = self.workers > 1 and not tags.is_shape_only_trace.value
    return (
      is_real and isinstance(state, dual.DualState) and state.scales.size > 0
    )

  def trace_optimizer(
    self, grads: PyTree, state: Any, params: PyTree, extra: dict[str, Any]
  ) -> TracedOptimizer:
    """Traces the optimizer for all stages, and refuses what the method does not support."""
    name = self.name
    jax_flags.check_scan3_flag(name)
    if leaves.nodes(state, mean_norm.MeanNormState):
      raise ValueError(
        f'{name}: clip_by_mean_norm must be chained before the method, got it in the optimizer'
      )
    optimizer = fronts.with_fronts(self.optimizer)
    traced = TracedOptimizer(optimizer, grads, state, params, extra)
    like = grads if params is None else params
    traits = optimizer_traits.override_gain(
      name, traced.traits, self.gain, like
    )
    traced.traits = traits
    if self.workers > 1:
      optimizer_traits.warn_of_extra_bytes(name, traced, self.axis_name)
      if not traced.is_method_over(self.axis_name):
        optimizer_traits.refuse_unsupported(name, traits, like, self.is_vote)
      if traced.clipping.replaced:
        raise checks.UnsupportedOptimizerError(
          f"{name}: the optimizer clips entries with a where, which would cut each worker's own "
          'gradient: use optax.clip or jnp.clip, or quantized_all_reduce'
        )
    if self.mixes_models or (not self.period and traced.has_lagged_decay()):
      tags.tag_own_models()
    return traced

  def divide_gradients(
    self, traced: TracedOptimizer, grads: PyTree, packed: Any
  ) -> None:
    """Stage 2: divides the gradients that enter a second moment by the gain."""
    agreement, state = self.unpack_state(packed)
    if self.is_vote:
      self.convert_dense_moments(traced, exchange_count(state) == 0)
    elif self.workers > 1:
      gains = self.estimate_gains(agreement.disagreement)
      divisors = step_gain.gradient_divisors(
        gains, grads, traced.traits, self.recipe
      )
      # Step 2 has the first gain. The older momentum is divided too, or g would lengthen it.
      traced.divide_gradients(divisors, with_momenta=exchange_count(state) == 1)

  def share_statistics(
    self,
    traced: TracedOptimizer,
    grads: PyTree,
    norms: shared_norm.NormState,
    exchanges: jax.Array,
  ) -> tuple[statistics.Sharing, shared_norm.NormState]:
    """Stage 2: lets the optimizer clip by the mean's norm, and plans what the exchange shares."""
    workers, recipe, period = self.workers, self.recipe, self.period or 1
    grads = optimizer_traits.trained_leaves(grads, traced.traits)
    size = optax.tree.size(grads)
    moments, message, senders = [], None, workers
    if self.graph and workers > 1:
      senders = min(len(self.graph().rounds[0].destinations) + 1, workers)
    is_real = workers > 1 and size and not tags.is_shape_only_trace.value
    if is_real and not traced.communicates(self.axis_name):
      moments = traced.second_moments()
      if traced.clips():
        message = shared_norm.norm_message(grads, exchanges, recipe)
        # The norm of one micro-batch says nothing about a spike in their mean.
        known = norms._replace(square=0) if traced.has_micro_steps() else norms
        square = message[0]
        norm, new = shared_norm.estimate_norm(known, square, workers, recipe)
        norms = collectives.vary_like(new, norms)
        traced.clip_by(jnp.where(recipe.shares_norm, norm, square**0.5), square)
    sharing = statistics.Sharing(
      recipe=recipe,
      moments=moments,
      norm_message=message,
      size=size,
      period=period,
      workers=workers,
      senders=senders,
      is_relative=not (self.non_iid or self.is_vote),
    )
    return sharing, norms

  def convert_dense_moments(
    self, traced: TracedOptimizer, is_first: Any
  ) -> None:
    """In the first step, gives a dense run's second moment a worker's size; see `moments`."""
    if self.workers > 1:
      traced.scale_second_moments(jnp.where(is_first, self.workers**0.5, 1))

  def estimate_gains(self, disagreement: jax.Array) -> step_gain.Gains:
    """Returns the usual and the rare gain, given the workers' share of opposite signs."""
    return step_gain.estimate_gains(disagreement, self.workers, self.recipe)

  def apply_gain(
    self,
    steps: PyTree,
    grads: PyTree,
    traced: TracedOptimizer,
    packed: Any,
    extra: dict[str, Any],
    params: PyTree,
    is_delayed: bool = False,
  ) -> tuple[PyTree, step_gain.SignSample | None]:
    """Stage 3: lengthens the steps that averaging will shorten, and samples signs to compare.

    As in `divide_gradients`, `grads` lack the dual variable, which would hide the rare rows.
    """
    traits = traced.traits
    if self.workers == 1 or tags.is_shape_only_trace.value:
      return step_gain.scale_steps(steps, traits, None), None
    recipe = self.recipe
    active = control_field(extra, 'active')
    is_active = True if active is None else jnp.asarray(active, bool)
    units = step_gain.in_units(traced)
    if self.is_vote:
      signs = vote.agreement_sample(
        (units, steps), traits, is_active, self.axis_name, recipe
      )
      return step_gain.scale_steps(steps, traits, None), signs

    agreement, state = self.unpack_state(packed)
    disagreement = agreement.disagreement
    if self.mixes_models:
      warmup = exchange_count(state) / recipe.gossip_warmup
      disagreement *= jnp.minimum(warmup, 1)
    gains = self.estimate_gains(disagreement)
    gains = step_gain.gains_by_leaf(gains, grads, traits, self.workers, recipe)
    if self.mixes_models or is_delayed:
      gains = step_gain.clip_gains(gains, steps, params, traits, recipe)
    signs = step_gain.sample_signs(units, steps, traits, is_active, recipe)
    if signs and self.mixes_models:
      # The scales of signs are all 1, so gossip's header saves their bytes.
      signs = signs._replace(payload={'levels': signs.payload['levels']})
    return step_gain.scale_steps(steps, traits, gains), signs

  def attach_signs(
    self, extra: dict[str, Any], signs: step_gain.SignSample | None
  ) -> dict[str, Any]:
    """Adds the sampled signs to the keywords of an exchange whose messages carry them."""
    is_carried = self.mixes_models or self.is_vote
    return extra | {'header': signs.payload} if signs and is_carried else extra

  def update_agreement(
    self, agreement: Any, signs: Any, received: PyTree, before: SenderState
  ) -> Any:
    """Returns the next state of the gain, given that of the sender before this step."""
    step = exchange_count(before)
    return step_gain.update_agreement(
      agreement, signs, received, step, self.axis_name, self.recipe
    )

  def send_steps(
    self,
    steps: PyTree,
    traits: PyTree,
    state: SenderState,
    params: PyTree,
    extra: dict[str, Any],
    shared: tuple[statistics.Sharing, jax.Array, shared_norm.NormState],
    can_overlap: bool = False,
  ) -> tuple[sender.Sent, statistics.Averages]:
    """Stage 4: exchanges the steps and the statistics, and updates the dual variable."""
    if self.state_dtype is not None:
      state = _cast_residual(jnp.float32, state)
    if self.decay_residual and not tags.is_shape_only_trace.value:
      floats = leaves.pruned(steps, traits)
      state = sender.map_residual(self.decay_residual, traits, state, floats)

    # The statistics and the dual variable's numbers ride on the exchange.
    sharing, margins, norms = shared
    active, count = control_field(extra, 'active'), exchange_count(state)
    report, terms = [], None
    ascent = self._ascent(state, traits, sharing.senders, active)
    if ascent and isinstance(state, dual.DualState):
      state, report, terms = ascent.propose(state, steps)
    vectors = [*report, *sharing.vectors(margins, count)]
    rider = statistics.as_rider(vectors, terms, active)
    sent = self.send(steps, traits, state, params, extra, can_overlap, rider)
    means, terms = statistics.from_rider(sent.rider, vectors, terms)
    report, means = means[: len(report)], means[len(report) :]

    new_state = sent.state
    if (
      ascent and isinstance(new_state, dual.DualState) and sent.own is not None
    ):
      residuals = map(sender.residual_of, (state, new_state))
      exchanged = dual.Exchanged(sent.own, sent.result, *residuals)
      new_state = ascent.ascend(new_state, exchanged, report, terms)
    before = statistics.Averages(own=margins, targets=margins, norms=norms)
    after = sharing.averages(before, means, count)
    if active is not None:
      after = leaves.select(active, after, before)
    new_state = _cast_residual(self.state_dtype, new_state)
    return sent._replace(state=new_state), after

  def _ascent(
    self, state: SenderState, traits: PyTree, senders: int, active: Any
  ) -> dual.Ascent | None:
    """Returns how the dual variable moves in this exchange; None if it does not."""
    if senders == 1 or not self._corrects(state):
      return None
    hops = 1
    if self.graph:
      hops = int(csgraph.shortest_path(self.graph().matrix() > 0).max())
    # Under gossip, a worker without a step still mixes its model.
    is_active = active is None or self.mixes_models or jnp.asarray(active, bool)
    return dual.Ascent(
      recipe=self.recipe,
      axis_name=self.axis_name,
      traits=traits,
      step_size=self.dual_gain or self.recipe.dual_gain,
      count=exchange_count(state),
      turns=gate.count_turns(self.period or 1, self.recipe),
      senders=senders,
      hops=hops,
      is_active=is_active,
    )

  def count_leaves(self, traits: PyTree) -> dict[str, int]:
    """Returns the numbers of leaves that `audit` prints, with the kinds that the stages use."""
    flat_traits = jax.tree.leaves(traits)
    return super().count_leaves(traits) | {
      'normalized': sum(bool(x.is_normalized) for x in flat_traits),
      'decayed': sum(x.decay not in ('none', 'sets') for x in flat_traits),
      'Muon': sum(x.is_any_muon for x in flat_traits),
    }

  def share_decay(
    self, decay: PyTree, traits: PyTree, state: SenderState, params: PyTree
  ) -> tuple[PyTree, PyTree, SenderState]:
    """For stage 5, splits the weight decay into what all workers add, and a rest to exchange.

    Under a guard or a plateau schedule, the rate of the decay may differ between workers. All
    then take the mean rate, which costs an all-reduce of one number per leaf.
    """
    own = jax.tree.map(
      lambda x, d: d if x.decay == 'own' else None, traits, decay
    )
    if not jax.tree.leaves(own) or self.workers == 1:
      return decay, jax.tree.map(lambda _: None, traits), state
    weights = leaves.at_least_float32(leaves.pruned(params, own))
    rates = jax.tree.map(_decay_rate, own, weights)
    mean_rates = collectives.mean(rates, self.axis_name)

    def multiple(d, rate, x):
      return (rate * x).astype(d.dtype)

    def rest(leaf, d, plain):
      return None if plain is None or leaf.is_plain else d - plain

    plain = jax.tree.map(multiple, own, rates, weights)
    return (
      leaves.merge(jax.tree.map(multiple, own, mean_rates, weights), decay),
      jax.tree.map(rest, traits, own, plain),
      sender.count_message(state, 'all-reduce', rates, self.axis_name),
    )


def _cast_residual(dtype: Any, state: SenderState) -> SenderState:
  """Casts the residual, unless the dtype is None."""
  if dtype is None:
    return state
  residual = sender.exchange_state(state).exchange.memory.residual
  return sender.map_residual(lambda _, e: e.astype(dtype), residual, state)


@shards.part_of_exchange
def _decay_rate(decay: jax.Array, weights: jax.Array) -> jax.Array:
  """Returns the multiple of the weights that is nearest to a decay."""
  squares = jnp.sum(weights**2)
  return jnp.sum(decay * weights) / jnp.where(squares > 0, squares, 1)

"""The stages of the five methods, in their order.

    1  correct the gradient      with `non_iid`
    2  run the optimizer         without its decay
    3  apply the gain            see `step_size`
    4  exchange the steps        of the leaves that are not frozen
    5  add the decay

`every_step`, `delay` and `rounds` each run them in one function.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import optax

from jax_dsgd import collectives, exchange, ledger
from jax_dsgd._internal import checks, jax_flags, leaves, shards, tags
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd._internal.optimizers import introspection
from jax_dsgd.transforms._base.control import control_field
from jax_dsgd.transforms._gradients import bias, mean_norm
from jax_dsgd.transforms._methods import (
  drift,
  optimizer_traits,
  residual_decay,
  step_gain,
  vote,
)
from jax_dsgd.transforms._methods.exchanges import OwnedState
from jax_dsgd.transforms._methods.recipe import Recipe

# The state of stage 4: [BiasState around] DriftState around OwnedState
SenderState = bias.BiasState | drift.DriftState


@dataclasses.dataclass(frozen=True)
class UpdatePipeline:
  """What one of the five calls has chosen.

  Attributes:
    name: that of the call.
    optimizer: the user's.
    exchange: from `exchanges` or `vote`.
    axis_name: the workers' axis.
    gain: the user's.
    recipe: the constants.
    non_iid: whether there is a dual variable.
    dual_gain: its step size.
    period: the steps per exchange.
    state_dtype: the user's.
    forget: is applied to the residual before each exchange.
    mixes_models: whether the exchange gives each worker another result, as in gossip.
    in_rounds: whether workers take local steps between exchanges.
    is_vote: whether the exchange chooses the length of its steps itself.
    sends_gradients: whether stage 4 alone runs, before the optimizer.
  """

  name: str
  optimizer: optax.GradientTransformation
  exchange: optax.GradientTransformationExtraArgs
  axis_name: str
  gain: optimizer_traits.Gain
  recipe: Recipe
  non_iid: bool = False
  dual_gain: float = 0.0
  period: int = 1
  state_dtype: Any = None
  forget: residual_decay.Rule | None = None
  mixes_models: bool = False
  in_rounds: bool = False
  is_vote: bool = False
  sends_gradients: bool = False

  def __post_init__(self):
    checks.transform(f'{self.name}: optimizer', self.optimizer)
    checks.instance(
      f'{self.name}: non_iid', self.non_iid, bool, 'True or False'
    )
    optimizer_traits.check_gain(self.name, self.gain)
    if self.state_dtype is not None:
      name = getattr(self.state_dtype, '__name__', str(self.state_dtype))
      checks.choice(f'{self.name}: state_dtype', name, ('float32', 'bfloat16'))

  def init_exchange(self, params: PyTree) -> SenderState:
    """Returns the state of stage 4."""
    state = drift.init_drift(params, self.exchange.init(params), self.recipe)
    state = _cast_residual(self.state_dtype, state)
    return bias.init(params, state) if self.non_iid else state

  def correct(
    self, grads: PyTree, state: Any, params: PyTree, extra: dict[str, Any]
  ) -> tuple[PyTree, bias.Sizes | None]:
    """Stage 1: adds the dual variable to the gradient."""
    if not self.non_iid:
      return grads, None
    return bias.correct(
      state,
      grads,
      params,
      extra,
      self.axis_name,
      anticipate=not self.in_rounds,
      is_gossip=self.mixes_models,
    )

  def trace(
    self, grads: PyTree, state: Any, params: PyTree, extra: dict[str, Any]
  ) -> introspection.TracedOptimizer:
    """Stage 2: traces the optimizer, whose `step` then runs it."""
    jax_flags.check_scan3_flag(self.name)
    if leaves.nodes(state, mean_norm.MeanNormState):
      raise ValueError(
        f'{self.name}: clip_by_mean_norm must be chained before the method, got it in the optimizer'
      )
    traced = introspection.TracedOptimizer(
      self.optimizer, grads, state, params, extra
    )
    like = grads if params is None else params
    traced.traits = optimizer_traits.override_gain(
      self.name, traced.traits, self.gain, like
    )
    if not (
      self._is_alone
      or optimizer_traits.warn_of_extra_bytes(self.name, traced, self.axis_name)
    ):
      floats = leaves.pruned(like, traced.traits)
      optimizer_traits.warn_if_unsupported(
        self.name, traced.traits, floats, is_vote=self.is_vote
      )
    if self.mixes_models or (not self.in_rounds and traced.has_lagged_decay()):
      tags.tag_own_models()
    return traced

  @property
  def _is_alone(self) -> bool:
    return collectives.worker_count(self.axis_name) == 1

  def step(
    self, traced: introspection.TracedOptimizer, grads: PyTree, stored: Any
  ) -> introspection.Step:
    """Runs the traced optimizer, given the stored states of stages 3 and 4."""
    agreement, state = self.unpack(stored)
    if self.is_vote:
      self.leave_dense(traced, exchange_count(state) == 0)
    elif not self._is_alone:
      gains = step_gain.estimate_gains(
        agreement.disagreement, self.axis_name, self.recipe
      )
      units = step_gain.gradient_divisors(
        gains, grads, traced.traits, self.recipe
      )
      # The first gain must not lengthen a momentum from before, such as that of a dense run.
      traced.divide(units, with_momenta=exchange_count(state) == 1)
    return traced.step()

  def leave_dense(
    self, traced: introspection.TracedOptimizer, is_first: Any
  ) -> None:
    """In the first step, gives a dense run's second moment a worker's size; see `moments`."""
    if (workers := collectives.worker_count(self.axis_name)) > 1:
      traced.scale_second_moments(jnp.where(is_first, workers**0.5, 1))

  def with_gain(
    self,
    steps: PyTree,
    grads: PyTree,
    traits: PyTree,
    stored: Any,
    extra: dict[str, Any],
    params: PyTree,
    *,
    is_delayed: bool = False,
  ) -> tuple[PyTree, step_gain.SignSample | None]:
    """Stage 3: lengthens the steps that averaging will shorten, and samples signs to compare."""
    if self._is_alone or tags.is_shape_only_trace.value:
      return step_gain.scale_steps(steps, traits, None), None
    active = control_field(extra, 'active')
    is_active = True if active is None else jnp.asarray(active, bool)
    if self.is_vote:
      signs = vote.agreement_sample(
        (grads, steps), traits, is_active, self.axis_name, self.recipe
      )
      return step_gain.scale_steps(steps, traits, None), signs
    agreement, state = self.unpack(stored)
    disagreement = agreement.disagreement
    if self.mixes_models:
      disagreement *= jnp.minimum(
        exchange_count(state) / self.recipe.gossip_warmup, 1
      )
    gains = step_gain.estimate_gains(disagreement, self.axis_name, self.recipe)
    workers = collectives.worker_count(self.axis_name)
    gains = step_gain.gains_by_leaf(gains, grads, traits, workers, self.recipe)
    if self.mixes_models or is_delayed:
      gains = step_gain.clip_gains(gains, steps, params, traits, self.recipe)
    signs = step_gain.sample_signs(grads, steps, traits, is_active, self.recipe)
    if signs and self.mixes_models:
      # Signs need no scales, which pays for those of more pools.
      signs = signs._replace(payload={'levels': signs.payload['levels']})
    return step_gain.scale_steps(steps, traits, gains), signs

  def with_header(
    self, extra: dict[str, Any], signs: step_gain.SignSample | None
  ) -> dict[str, Any]:
    """Adds the signs to the keywords of an exchange whose messages carry them."""
    is_carried = self.mixes_models or self.is_vote
    return extra | {'header': signs.payload} if signs and is_carried else extra

  def compared(
    self, state: Any, signs: Any, received: PyTree, before: SenderState
  ) -> Any:
    """Returns the next state of stage 3, given that of stage 4 before this step."""
    return step_gain.update_agreement(
      state,
      signs,
      received,
      exchange_count(before),
      self.axis_name,
      self.recipe,
    )

  def send(
    self,
    steps: PyTree,
    traits: PyTree,
    state: SenderState,
    params: PyTree,
    sizes: Any,
    extra: dict[str, Any],
    *,
    can_overlap: bool = False,
  ) -> tuple[PyTree, SenderState, PyTree]:
    """Stage 4: exchanges the steps, and records how the result differs from them.

    Unless it can overlap the backward pass, each phase is one message. The last result is the
    header that gossip has received, or None.
    """
    own = optimizer_traits.trained_leaves(steps, traits)
    if not jax.tree.leaves(own):
      return steps, state, None
    if tags.is_shape_only_trace.value:
      return leaves.merge(self._outline(own), steps), state, None
    if self.state_dtype is not None:
      state = _cast_residual(jnp.float32, state)
    if self.forget:
      floats = leaves.pruned(steps, traits)
      state = map_residual(self.forget, traits, state, floats)
    old = exchange_state(state)
    memory = old.exchange.memory
    if memory:
      memory = memory._make(leaves.pruned(x, own) for x in memory)
    if not self.in_rounds and collectives.inner_axes():
      # On shards XLA samples the drift last, and would keep gradients and old moments for that.
      own = jax.tree.map(jax.lax.optimization_barrier, own)
    new: Any
    with collectives.in_one_buffer(not can_overlap):
      result, new = self.exchange.update(
        own,
        old._replace(exchange=old.exchange._replace(memory=memory)),
        None if params is None else leaves.pruned(params, own),
        traits=optimizer_traits.trained_leaves(traits, traits),
        **extra,
      )
    header = new.exchange.channel or None
    new = new._replace(exchange=new.exchange._replace(channel=()))
    new = leaves.merge(new, old)

    counts = optimizer_traits.count_kinds(traits)
    if self.sends_gradients:
      counts = {x: counts[x] for x in ('leaves', 'frozen')}
    with tags.tag_counts(tags.LEAVES, counts):
      measured = drift.measure_drift(
        _drift_state(state), own, result, self.period, self.recipe
      )
    if isinstance(state, bias.BiasState):
      state = bias.ascend(
        state,
        own,
        result,
        (old, new),
        sizes,
        self.dual_gain,
        self.axis_name,
      )._replace(exchange=measured)
    else:
      state = measured
    state = _cast_residual(self.state_dtype, replace_exchange_state(state, new))
    return leaves.merge(result, steps), state, header

  def _outline(self, steps: PyTree) -> PyTree:
    """Stands for the exchange, which is slow to trace. Only gossip's results differ by worker."""
    mean = collectives.mean(steps, self.axis_name)
    return optax.tree.add_scale(steps, 0, mean) if self.mixes_models else mean

  def shared_decay(
    self, decay: PyTree, traits: PyTree, state: SenderState, params: PyTree
  ) -> tuple[PyTree, PyTree, SenderState]:
    """For stage 5, splits a decay into what all workers add, and a rest for the exchange.

    Under a guard or a plateau schedule, the rate of the decay may differ between workers. All
    then take the mean rate, which costs an all-reduce of one number per leaf.
    """
    own = jax.tree.map(
      lambda leaf, d: d if leaf.decay == 'own' else None, traits, decay
    )
    no_rest = jax.tree.map(lambda _: None, traits)
    if (
      not jax.tree.leaves(own) or collectives.worker_count(self.axis_name) == 1
    ):
      return decay, no_rest, state
    weights = leaves.at_least_float32(leaves.pruned(params, own))
    rates = jax.tree.map(_decay_rate, own, weights)
    means = collectives.mean(rates, self.axis_name)

    def multiple(d, rate, x):
      return (rate * x).astype(d.dtype)

    def rest(leaf, d, plain):
      return None if plain is None or leaf.is_plain else d - plain

    plain = jax.tree.map(multiple, own, rates, weights)
    return (
      leaves.merge(jax.tree.map(multiple, own, means, weights), decay),
      jax.tree.map(rest, traits, own, plain),
      count_message(state, 'all-reduce', rates, self.axis_name),
    )

  def pack(self, agreement: Any, state: SenderState) -> Any:
    """Returns the states of stages 3 and 4 as they are stored."""
    return state if self.is_vote else (agreement, state)

  def unpack(self, stored: Any) -> tuple[Any, SenderState]:
    """Undoes `pack`."""
    return (None, stored) if self.is_vote else stored


def exchange_state(state: SenderState) -> OwnedState:
  """Returns the state of the exchange itself."""
  return _drift_state(state).exchange


def exchange_count(state: SenderState) -> jax.Array:
  """Returns the number of exchanges so far."""
  return exchange_state(state).exchange.count


def replace_exchange_state(state: SenderState, new: OwnedState) -> SenderState:
  """Replaces the state of the exchange itself."""
  measured = _drift_state(state)._replace(exchange=new)
  if isinstance(state, bias.BiasState):
    return state._replace(exchange=measured)
  return measured


def count_message(
  state: SenderState, kind: str, payload: PyTree, axis_name: str
) -> SenderState:
  """Counts the bytes of a further collective, such as an 'all-reduce'."""
  inner = exchange_state(state).exchange
  nbytes = ledger.payload_bytes(payload)
  message = kind, nbytes, collectives.worker_count(axis_name)
  meter = exchange.count_messages(inner.bytes_sent, [message])
  counted = exchange_state(state)._replace(
    exchange=inner._replace(bytes_sent=meter)
  )
  return replace_exchange_state(state, counted)


def map_residual(
  function: Callable[..., Any], tree: PyTree, state: SenderState, *more: PyTree
) -> SenderState:
  """Replaces each leaf e of the residual, if there is one, by `function(leaves of trees, e)`."""
  old = exchange_state(state)
  memory = old.exchange.memory
  if not memory:
    return state
  memory = memory._replace(
    residual=jax.tree.map(function, tree, *more, memory.residual)
  )
  return replace_exchange_state(
    state, old._replace(exchange=old.exchange._replace(memory=memory))
  )


def _cast_residual(dtype: Any, state: SenderState) -> SenderState:
  """Casts the residual, unless the dtype is None."""
  if dtype is None:
    return state
  residual = exchange_state(state).exchange.memory.residual
  return map_residual(lambda _, e: e.astype(dtype), residual, state)


def _drift_state(state: SenderState) -> drift.DriftState:
  return state.exchange if isinstance(state, bias.BiasState) else state


@shards.part_of_exchange
def _decay_rate(decay: jax.Array, weights: jax.Array) -> jax.Array:
  """Returns the multiple of the weights that is nearest to a decay."""
  squares = jnp.sum(weights**2)
  return jnp.sum(decay * weights) / jnp.where(squares > 0, squares, 1)

"""The parts in which the methods differ. `local_step` and `communicate` call them."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from typing import Any, ClassVar, NamedTuple

import jax
import jax.numpy as jnp
import optax

from jax_dsgd import collectives
from jax_dsgd._internal import buffers, checks, leaves, tags
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd._internal.optimizers import fronts
from jax_dsgd._internal.optimizers.introspection import (
  LeafTraits,
  Step,
  TracedOptimizer,
)
from jax_dsgd.transforms._methods import (
  drift,
  dual,
  optimizer_traits,
  residual_decay,
  shared_norm,
  step_gain,
)
from jax_dsgd.transforms._methods.exchanges import Exchange, Message
from jax_dsgd.transforms._methods.recipe import Recipe, current
from jax_dsgd.transforms._methods.states import Layout, Working

Extra = dict[str, Any]  # the keyword arguments of `update`
# From the gradients, the state, the parameters and `Extra` to the updates and the new state
Recurrence = Callable[[PyTree, Working, PyTree, Extra], tuple[PyTree, Working]]


class Taken(NamedTuple):
  """A step that the optimizer has taken, with all from which its gain follows."""

  traced: TracedOptimizer
  step: Step
  grads: PyTree  # see `Method.read_gradient`
  sums: PyTree  # see `Method.gradient_sums`
  params: PyTree
  extra: Extra


@dataclasses.dataclass(frozen=True, kw_only=True)
class Method:
  """The parts of `error_feedback` and `compression`. Each other method overrides a few.

  Attributes:
    name: the method's name, for errors and warnings.
    optimizer: the user's optimizer.
    axis_name: the workers' axis.
    exchange: compresses and communicates a tree.
    recipe: the constants, by default those that hold when the method is built.
    gain: the user's argument `gain`.
    limits_gain: whether long steps get a lower gain, since they would drive the models apart.
    non_iid: the user's argument `non_iid`.
    anticipates: whether the residual corrects the gradient too, as it must if entries wait long.
      Otherwise that term makes sparse tables diverge.
    has_noisy_residual: whether an entry without steps can have a residual, as it does with signs.
      Without that noise, the stronger damping of `dual_rules.corrected` costs accuracy.
    dual_gain: the step size of the dual variable; None for that of the recipe.
    state_dtype: the dtype in which the copies of the model are stored; None for float32.
    decay_residual: the rule that is applied to the residual before each exchange.
    period: the steps per exchange.
  """

  name: str
  optimizer: optax.GradientTransformation
  axis_name: str
  exchange: Exchange
  recipe: Recipe = dataclasses.field(default_factory=current.get)
  gain: optimizer_traits.Gain = 'auto'
  limits_gain: bool = False
  non_iid: bool | str = False
  anticipates: bool = False
  has_noisy_residual: bool = True
  dual_gain: float | None = None
  state_dtype: Any = None
  decay_residual: residual_decay.Rule | None = None
  period: int = 1

  # Whether each worker takes its gradient at a model of its own
  has_own_models: ClassVar[bool] = False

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

  @property
  def has_peers(self) -> bool:
    """Whether there are other workers, in a trace that will run."""
    return self.workers > 1 and not tags.is_shape_only_trace.value

  @property
  def senders(self) -> int:
    """The number of workers whose messages this one averages, itself included."""
    return self.workers

  @property
  def hops(self) -> int:
    """The exchanges in which a number reaches all workers."""
    return 1

  @property
  def shares_size_of_moments(self) -> bool:
    """Whether second moments get the workers' mean size. A faulty one can then slow the others."""
    return bool(self.non_iid)

  def transform(
    self,
    init: Callable[[PyTree], Working],
    recurrence: Recurrence,
    layout: Layout,
  ) -> optax.GradientTransformationExtraArgs:
    """Returns the optax transform of a recurrence, whose state is stored in this layout."""

    @tags.tag_axes(self.axis_name)
    @fronts.method_update
    def update(updates, state, params=None, **extra):
      step = self._dense_step if tags.is_dense_trace.value else recurrence
      updates, working = step(updates, layout.load(state), params, extra)
      return updates, layout.store(working)

    return optax.GradientTransformationExtraArgs(
      lambda params: layout.store(init(params)), update
    )

  def _dense_step(
    self, grads: PyTree, working: Working, params: PyTree, extra: Extra
  ) -> tuple[PyTree, Working]:
    """Stands for the recurrence while `audit` estimates the memory of dense training."""
    optimizer = optax.with_extra_args_support(
      fronts.with_fronts(self.optimizer)
    )
    grads = collectives.vary(
      collectives.mean(grads, self.axis_name), self.axis_name
    )
    updates, new = optimizer.update(grads, working.optimizer, params, **extra)
    with tags.tag_unused(working._replace(optimizer=None)):
      return updates, working._replace(optimizer=new, count=working.count + 1)

  def init(self, params: PyTree) -> Working:
    """Returns the state before the first step."""
    return self.init_exchange(params)._replace(
      optimizer=self.optimizer.init(params),
      gain=self.init_gain(params),
      norms=shared_norm.init_norms(params),
    )

  def init_exchange(self, params: PyTree) -> Working:
    """Returns the part of the first state that `communicate` needs."""
    has_dual = self.non_iid
    if has_dual == 'auto' and not self.has_own_models:
      # On one model, the mean of linear steps is the dense step on any data.
      has_dual = not optimizer_traits.is_known_linear(self.optimizer)
    sent = self.exchange.init(params)
    nobody = collectives.zero_after_same_start(params, self.axis_name)
    working = Working(
      memory=sent.memory,
      count=sent.count,
      meter=sent.bytes_sent,
      owner=collectives.vary_like_any(nobody, params),
      drift=drift.init_drift(params, self.recipe),
      dual=dual.init_dual(params, self.recipe) if has_dual else None,
    )
    dtype = self.state_dtype
    return working._replace(
      memory=optax.tree.cast(working.memory, dtype),
      dual=working.dual
      and working.dual._replace(dual=optax.tree.cast(working.dual.dual, dtype)),
    )

  def kept_residual(self, message: Message, working: Working) -> PyTree:
    """Returns what an exchange starts from: 0 if it is another worker's copy, as for a joiner."""
    residual, owner = working.residual, working.owner
    if self.decay_residual:
      trees = message.traits, message.tree, leaves.at_least_float32(residual)
      residual = jax.tree.map(self.decay_residual, *trees)
    is_copy = (owner > 0) & (
      owner != collectives.worker_index(self.axis_name) + 1
    )
    return jax.tree.map(lambda e: jnp.where(is_copy, buffers.ZERO, e), residual)

  def active_dual(self, working: Working) -> dual.DualState | None:
    """Returns the dual variable, if there is one and it has anything to correct."""
    is_used = self.has_peers and working.dual and working.dual.scales.size
    return working.dual if is_used else None

  def limitation(self, leaf: LeafTraits, x: jax.Array) -> str | None:
    """Returns why the method cannot follow the optimizer in a leaf, if it cannot."""
    return optimizer_traits.limitation(leaf)

  def is_sending(self, active: Any) -> Any:
    """Whether this worker's message counts, given `control.active`."""
    return active is None or jnp.asarray(active, bool)

  def count_leaves(self, traits: list[LeafTraits]) -> dict[str, int]:
    """Returns the numbers of leaves that `audit` prints, beside the frozen ones."""
    return {
      'normalized': sum(bool(x.is_normalized) for x in traits),
      'decayed': sum(x.decay not in ('none', 'sets') for x in traits),
      'Muon': sum(x.is_any_muon for x in traits),
    }

  def run_optimizer(
    self, traced: TracedOptimizer, working: Working
  ) -> tuple[Step, Working]:
    """Returns the optimizer's step, and the state with what the method has added to it."""
    return traced.step(), working

  def outer_gain(self, working: Working) -> Any:
    """Returns the factor by which an outer optimizer multiplies the steps over time."""
    return 1

  # The gain; see `step_gain`. In these parts, `grads` lack the dual variable, which would hide
  # the rare rows.

  def init_gain(self, params: PyTree) -> Any:
    """Returns the first state of the gain."""
    return step_gain.init_agreement(params)

  def read_gradient(self, grad: jax.Array) -> jax.Array:
    """Returns all that the gain needs of a gradient without the dual variable."""
    return grad != buffers.ZERO

  def gradient_sums(self, traced: TracedOptimizer) -> PyTree:
    """Returns the sums of the optimizer's gradients whose signs the workers compare."""
    units = step_gain.in_units(traced)
    return step_gain.gradient_sums(units, traced.traits, self.recipe)

  def before_moments(
    self, traced: TracedOptimizer, grads: PyTree, working: Working, extra: Extra
  ) -> TracedOptimizer:
    """Divides the gradients that enter a second moment by the gain."""
    if self.workers == 1:
      return traced
    gains = self.estimate_gains(working.gain.disagreement)
    divisors = step_gain.gradient_divisors(
      gains, grads, traced.traits, self.recipe
    )
    # Step 2 has the first gain. The older momentum is divided too, or g would lengthen it.
    return traced.with_divided_gradients(divisors, working.count == 1)

  def gains(self, taken: Taken, working: Working) -> tuple[PyTree, Any]:
    """Returns the gain of each leaf or entry, and the signs from which the next one follows."""
    if not self.has_peers:
      return None, None
    traced, step, grads, sums, params, extra = taken
    traits, recipe = traced.traits, self.recipe
    gains = self.estimate_gains(working.gain.disagreement)
    gains = step_gain.gains_by_leaf(gains, grads, traits, self.workers, recipe)
    if self.limits_gain:
      gains = step_gain.clip_gains(gains, step.steps, params, traits, recipe)
    is_active = step_gain.is_active(extra)
    signs = step_gain.sample_signs(sums, step.steps, traits, is_active, recipe)
    return gains, signs

  def measure_gain(
    self, working: Working, message: Message, header: PyTree
  ) -> Working:
    """Compares the signs of a message with a neighbor's, which a header may have brought."""
    gain = step_gain.update_agreement(
      working.gain,
      message.signs,
      header,
      working.count,
      self.axis_name,
      self.recipe,
    )
    return working._replace(gain=gain)

  def estimate_gains(self, disagreement: jax.Array) -> step_gain.Gains:
    """Returns the usual and the rare gain, given the workers' share of opposite signs."""
    return step_gain.estimate_gains(disagreement, self.workers, self.recipe)

  def with_own_moments(
    self, traced: TracedOptimizer, is_first: Any
  ) -> TracedOptimizer:
    """In the first step, gives a dense run's second moment a worker's size; see `moments`."""
    if self.workers == 1:
      return traced
    return traced.with_larger_moments(jnp.where(is_first, self.workers**0.5, 1))

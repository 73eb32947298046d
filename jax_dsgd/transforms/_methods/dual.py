"""A dual variable per worker, which cancels the worker's share of non-IID gradients.

    u_w = optimizer(g_w + h_w);   v_w = exchange(u_w)
    h_w <- h_w + c o s (u_w - (e_w' - e_w) - v_w) - c l (1 - o) h_w

Here c is the step size, o the opening of the leaf's `gate`, l the leak, and s the ratio
|g_w + h_w| / |u_w|. Where models drift around a second moment, the leak's o is multiplied by
1 - |v_w|^2 / |u_w|^2, so that it lasts until the model is at rest. The workers agree on both
factors in the messages of earlier exchanges, so the sum of all h_w stays 0.
"""

from __future__ import annotations

import dataclasses
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jax_dsgd import collectives
from jax_dsgd._internal import leaves, shards
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.transforms._gradients import bias
from jax_dsgd.transforms._methods import gate, sampling, step_gain
from jax_dsgd.transforms._methods.optimizer_traits import trained_leaves
from jax_dsgd.transforms._methods.recipe import Recipe


class ControlState(NamedTuple):
  """What sets the growth of the dual variable."""

  gate: gate.GateState
  gradient_norms: jax.Array  # |g_w + h_w| of each leaf, in this step
  result_squares: jax.Array  # |v_w|^2 of each leaf, in the last exchange
  dual_square: jax.Array  # |h_w|^2
  # [2, 2 leaves + 2]: the `_Terms` in force, and those that are still spreading
  terms: jax.Array


class DualState(NamedTuple):
  """The dual variable, around the state of the exchange."""

  dual: PyTree  # in float32
  scales: jax.Array  # this worker's c s of each leaf
  row_owner: (
    jax.Array
  )  # this worker's index + 1; 0 at first; -1 if h_w is invalid
  bytes_sent: jax.Array  # see `ledger.bytes_sent`
  exchange: Any
  control: ControlState

  coupled = ('dual', 'scales', 'row_owner')  # See `membership`
  resident = ('dual', 'scales', 'control')  # See `runtime._offload`
  optimizer_fields = ()  # See `checkpoint.from_dense`


class _Terms(NamedTuple):
  """What the workers agree on: their mean, or under gossip their maximum."""

  rates: jax.Array  # c o s of each leaf
  holds: jax.Array  # the leak's o of each leaf
  gradient_norm: jax.Array
  restarts: jax.Array  # positive if any worker's dual variable is invalid


def init_dual(params: PyTree, exchange_state: Any, recipe: Recipe) -> DualState:
  """Returns the first state, around that of an exchange."""
  count = len(jax.tree.leaves(leaves.communicated(params)))
  control = ControlState(
    gate=gate.init_gate(count, recipe),
    gradient_norms=jnp.zeros(count, jnp.float32),
    result_squares=jnp.zeros(count, jnp.float32),
    dual_square=jnp.zeros((), jnp.float32),
    terms=jnp.zeros((2, 2 * count + 2), jnp.float32),
  )
  return DualState(
    *bias.init(params, ())._replace(exchange=exchange_state),
    control=collectives.vary_like_any(control, params),
  )


def correct(
  state: DualState, grads: PyTree, residual: PyTree, axis_name: str
) -> PyTree:
  """Returns g + h, and with a residual g + h + c o s e."""
  dual = state.dual
  if residual is not None:
    rates = bias.by_leaf(_terms(state).rates, dual)
    dual = jax.tree.map(lambda h, s, e: h + s * e, dual, rates, residual)
  return bias.add_dual(state, dual, grads, axis_name)


def observe(state: DualState, grads: PyTree, recipe: Recipe) -> DualState:
  """Records the corrected gradients, which are None in frozen leaves."""
  count, control = recipe.gate_sums, state.control
  sums = [
    jnp.zeros(count, 'f4')
    if x is None
    else sampling.signed_sums(count, x.astype('f4'), np.uint32(0))
    for x in jax.tree.structure(state.dual).flatten_up_to(grads)
  ]
  sums = jax.lax.stop_gradient(shards.replicated(jnp.stack(sums, 1)))
  # The user's guards come later, so a NaN or an overflow must leave no trace.
  sums = jnp.where(jnp.sum(sums**2, 0) < jnp.inf, sums, 0)
  control = control._replace(
    gate=control.gate._replace(sums=control.gate.sums + sums),
    gradient_norms=jnp.linalg.norm(sums, axis=0),
  )
  return state._replace(control=collectives.vary_like(control, state.control))


@dataclasses.dataclass(frozen=True, kw_only=True)
class Ascent:
  """How the dual variable moves in one exchange.

  Attributes:
    recipe: the constants.
    axis_name: the workers' axis.
    traits: those of the optimizer.
    step_size: c.
    has_drift: whether the workers' models move apart between exchanges.
    count: the number of exchanges so far.
    turns: the exchanges in a window of the gate.
    senders: the number of those whose messages a worker averages, itself included.
    hops: the exchanges in which a number reaches all workers.
    is_active: whether this worker's step counts.
  """

  recipe: Recipe
  axis_name: str
  traits: PyTree
  step_size: float
  has_drift: bool
  count: jax.Array
  turns: int
  senders: int
  hops: int
  is_active: Any

  def propose(
    self, state: DualState, steps: PyTree
  ) -> tuple[DualState, list[jax.Array], jax.Array]:
    """Returns the state with this worker's scales, the gate's report, and the terms to send."""
    control, recipe, last = state.control, self.recipe, state.scales
    squares = _squares(trained_leaves(steps, self.traits), state)
    scales = self.step_size * control.gradient_norms * jax.lax.rsqrt(squares)
    # A spike must not set the scale. Without a step, the last scale stays.
    scales = jnp.minimum(scales, jnp.where(last > 0, 2 * last, jnp.inf))
    scales = jnp.where((squares > 0) & (scales > 0), scales, last)

    sizes = [x.size for x in jax.tree.leaves(state.dual)]
    openings = gate.openings(control.gate, sizes, self.senders, recipe)
    motions = jnp.fmin(control.result_squares / squares, 1)
    own = _Terms(
      rates=openings * scales,
      holds=openings * (1 - motions * self._is_damped()),
      gradient_norm=jnp.linalg.norm(control.gradient_norms),
      restarts=jnp.float32(bias.is_invalid(state, self.axis_name)),
    )
    # With three bits of mantissa, a rider leaves no remainder, so all workers get the same result.
    own = jax.lax.reduce_precision(jnp.hstack(own), 8, 3)
    own = jnp.where(self.is_active, own, control.terms[0])
    return (
      state._replace(scales=collectives.vary_like(scales, last)),
      gate.report(control.gate, self.count, self.turns),
      jnp.where(self.count % self.hops == 0, own, control.terms[1]),
    )

  def ascend(
    self,
    state: DualState,
    differences: PyTree,
    result: PyTree,
    report: list[jax.Array],
    arrived: jax.Array,
  ) -> DualState:
    """Returns the state after the exchange, given the mean report and the terms that arrived."""
    control, terms, recipe = state.control, _terms(state), self.recipe
    restarts, is_damped = terms.restarts > 0, self._is_damped()
    leaks = np.where(is_damped, recipe.drift_leak, recipe.dual_leak)
    leaks = np.float32(self.step_size * leaks) * (1 - terms.holds)

    def move(h, difference, rate, leak):
      if difference is None:
        return h
      step = jnp.where(self.is_active & (rate > 0), rate * difference, 0)
      return jnp.where(restarts, 0, h - leak * h + step).astype(h.dtype)

    dual = jax.tree.map(
      move,
      state.dual,
      differences,
      bias.by_leaf(terms.rates, state.dual),
      bias.by_leaf(leaks, state.dual),
    )

    # The rates are from earlier steps. A far longer one, as after a restart of the learning rate,
    # upsets the dual variable. This worker then ignores it, until all have restarted theirs.
    square = jax.lax.stop_gradient(leaves.squared_norm(dual))
    most = recipe.dual_upset**2 * (control.dual_square + terms.gradient_norm**2)
    is_invalid = ~(square <= most) & (terms.gradient_norm > 0)
    is_invalid |= bias.is_invalid(state, self.axis_name) & ~restarts
    owner = jnp.where(
      is_invalid, -1, collectives.worker_index(self.axis_name) + 1
    )

    has_spread = (self.count + 1) % self.hops == 0
    in_force = jnp.where(has_spread, arrived, control.terms[0])
    when = self.count, self.turns, recipe
    new = control._replace(
      gate=gate.update_gate(control.gate, report, self.is_active, *when),
      dual_square=square,
      terms=jnp.stack([in_force, arrived]),
    )
    if is_damped.any():
      new = new._replace(result_squares=_squares(result, state))
    return state._replace(
      dual=dual,
      row_owner=collectives.vary_like(owner, state.row_owner),
      control=collectives.vary_like(new, control),
    )

  def _is_damped(self) -> np.ndarray:
    """Whether each leaf leaks while the model moves."""
    traits = jax.tree.leaves(self.traits)
    return self.has_drift & np.array(
      list(map(step_gain.has_second_moment, traits))
    )


def _terms(state: DualState) -> _Terms:
  """Returns the terms in force."""
  terms, count = state.control.terms[0], state.scales.size
  return _Terms(terms[:count], terms[count:-2], terms[-2], terms[-1])


def _squares(tree: PyTree, state: DualState) -> jax.Array:
  by_leaf = jax.tree.structure(state.dual).flatten_up_to(tree)
  squares = jnp.stack(list(map(leaves.squared_norm, by_leaf)))
  return jax.lax.stop_gradient(squares)

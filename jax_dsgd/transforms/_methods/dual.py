"""A dual variable per worker, which cancels the worker's share of non-IID gradients.

    u_w = optimizer(g_w + h_w);   v_w = exchange(u_w)
    h_w <- h_w + c o s (C(u_w) - v_w) - c l (1 - o) h_w

Here C(u_w) is what the exchange has sent of the step, c the step size, o the opening of the leaf's
`gate`, l the leak, and s the ratio |g_w + h_w| / |u_w|. The workers agree on both factors in the
messages of earlier exchanges, so the sum of all h_w stays 0. A small h behind a closed gate is
cleared, so that a false alarm leaves nothing. So is an h that outweighs the gradient on all
workers, as in a layer that has become idle.
"""

from __future__ import annotations

import dataclasses
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jax_dsgd import collectives
from jax_dsgd._internal import buffers, leaves, shards, sketches, stacks
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd._internal.optimizers.introspection import TracedOptimizer
from jax_dsgd.transforms._gradients import bias, dual_rules
from jax_dsgd.transforms._methods import gate
from jax_dsgd.transforms._methods.optimizer_traits import trained_leaves
from jax_dsgd.transforms._methods.recipe import Recipe

# Behind a closed gate, this hold tells a kept h from one that is to be cleared.
_LEAST_HOLD = 2**-10


class ControlState(NamedTuple):
  """What sets the growth of the dual variable."""

  gate: gate.GateState
  gradient_norms: jax.Array  # |g_w + h_w| of each leaf, in this step
  result_squares: jax.Array  # |g_w|^2 of each leaf; stored states fix the name
  dual_squares: jax.Array  # |h_w|^2 of each leaf
  # [2, 2 leaves + 2]: the `_Terms` in force, and those that are still spreading
  terms: jax.Array


class DualState(NamedTuple):
  """The dual variable, around the state of the exchange."""

  dual: PyTree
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
  holds: jax.Array  # the leak's o of each leaf; 0 only if h is to be cleared
  gradient_norm: jax.Array
  restarts: jax.Array  # positive if any worker's dual variable is invalid


def init_dual(params: PyTree, recipe: Recipe) -> DualState:
  """Returns the first state."""
  count = len(jax.tree.leaves(leaves.communicated(params)))
  control = ControlState(
    gate=gate.init_gate(count, recipe),
    gradient_norms=jnp.zeros(count, jnp.float32),
    result_squares=jnp.zeros(count, jnp.float32),
    dual_squares=jnp.zeros(count, jnp.float32),
    terms=jnp.zeros((2, 2 * count + 2), jnp.float32),
  )
  control = collectives.vary_like_any(control, params)
  return DualState(*bias.init(params, ()), control=control)


def correct(
  state: DualState,
  traced: TracedOptimizer,
  residual: PyTree,
  axis_name: str,
  recipe: Recipe,
  *,
  has_noisy_residual: bool,
) -> tuple[PyTree, DualState]:
  """Returns g + h, or with a residual g + h + c o s e, and the state whose gate has seen that."""
  control, is_ignored = state.control, dual_rules.is_invalid(state, axis_name)

  def corrected(leaf, row, g, h, e, divisor, momentum):
    if leaf.is_frozen or not g.size:
      return g, jnp.zeros(recipe.gate_sums + 1, 'f4')
    rate, norm, start = row
    square, h = buffers.first(leaves.squared_norm(g), h)
    h = leaves.at_least_float32(h)
    h = jnp.where(is_ignored, buffers.ZERO, h if e is None else h + rate * e)
    new = dual_rules.corrected(
      leaf, g, h, divisor, momentum, norm, has_noisy_residual
    )
    new = buffers.stored(new)
    sums = sketches.signed_sums(recipe.gate_sums, new.astype('f4'), start)
    sums, new = buffers.first(sums, new)
    return new, jnp.append(sums, square)

  # Each leaf has its own signs. With equal ones, XLA would fuse the sums of all gradients.
  starts = jnp.asarray(_is_trained(traced.traits).cumsum(), jnp.uint32)
  if residual is None:
    residual = jax.tree.map(lambda _: None, state.dual)
  trees = (
    traced.gradients(),
    state.dual,
    residual,
    traced.entry_divisors(),
    traced.momenta(),
  )
  rows = _terms(state).rates, control.gradient_norms, starts
  grads, sums = stacks.map_alike(corrected, traced.traits, *trees, rows=rows)
  sums, (squares,) = jnp.split(
    jax.lax.stop_gradient(sums.T), [recipe.gate_sums]
  )
  # The user's guards come later, so a NaN or an overflow must leave no trace.
  sums = jnp.where(jnp.sum(sums**2, 0) < jnp.inf, sums, 0)
  control = control._replace(
    gate=control.gate._replace(sums=control.gate.sums + sums),
    gradient_norms=jnp.linalg.norm(sums, axis=0),
    result_squares=jnp.fmin(squares, jnp.finfo('f4').max),
  )
  return grads, state._replace(control=_stored(control, state.control))


def is_open(state: DualState) -> jax.Array:
  """Whether the workers have agreed that the gate of each leaf is open."""
  return _terms(state).holds > _LEAST_HOLD


def agreed_scales(state: DualState, axis_name: str) -> jax.Array:
  """Returns the c s of each leaf on which the workers have agreed; 0 behind a closed gate."""
  terms = _terms(state)
  is_used = is_open(state) & ~dual_rules.is_invalid(state, axis_name)
  return terms.rates / jnp.where(is_used, terms.holds - _LEAST_HOLD, jnp.inf)


@dataclasses.dataclass(frozen=True, kw_only=True)
class Ascent:
  """How the dual variable moves in one exchange.

  Attributes:
    recipe: the constants.
    axis_name: the workers' axis.
    traits: those of the optimizer.
    step_size: c.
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
  count: jax.Array
  turns: int
  senders: int
  hops: int
  is_active: Any

  def propose(
    self, state: DualState, steps: PyTree
  ) -> tuple[DualState, list[jax.Array], jax.Array]:
    """Returns the state with this worker's scales, the gate's report, and the terms to send."""
    control, recipe = state.control, self.recipe
    # XLA would shard the stored scales as it does their use, and then compile the step again.
    last = shards.replicated(state.scales)
    _, squares = stacks.map_alike(
      lambda _, row, x: (None, leaves.squared_norm(x)),
      self.traits,
      trained_leaves(steps, self.traits),
    )
    norms = self.step_size * control.gradient_norms
    scales = dual_rules.new_scales(norms, jax.lax.stop_gradient(squares), last)

    sizes = [x.size for x in jax.tree.leaves(state.dual)]
    openings = gate.openings(control.gate, sizes, self.senders, recipe)
    # The norm of a spike would push the other terms out of the range of the rider's block.
    known = _terms(state).gradient_norm
    most = jnp.where(known > 0, recipe.norm_growth * known, jnp.inf)
    least = (recipe.least_dual * control.gradient_norms) ** 2
    is_kept = (control.dual_squares > least) | (openings > 0) | (known == 0)
    is_kept &= ~dual_rules.is_idle(control.dual_squares, control.result_squares)
    own = _Terms(
      rates=is_kept * openings * scales,
      holds=jnp.where(is_kept, jnp.maximum(openings, _LEAST_HOLD), 0),
      gradient_norm=jnp.fmin(jnp.linalg.norm(control.gradient_norms), most),
      restarts=jnp.float32(dual_rules.is_invalid(state, self.axis_name)),
    )
    # A rider has three bits of mantissa, and would round down.
    own = jax.lax.reduce_precision(jnp.hstack(own), 8, 3)
    own = jnp.where(self.is_active, own, control.terms[0])
    own = jnp.where(self.count % self.hops == 0, own, control.terms[1])
    report = gate.report(control.gate, self.count, self.turns)
    return (
      state._replace(scales=_stored(scales, last)),
      [self._sent(x) for x in report],
      jnp.hstack([self._sent(own[:-2].reshape(2, -1)).ravel(), own[-2:]]),
    )

  def ascend(
    self,
    state: DualState,
    sent: PyTree,
    result: PyTree,
    report: list[jax.Array],
    arrived: jax.Array,
  ) -> DualState:
    """Returns the state after the exchange, given the mean report and the terms that arrived."""
    control, terms, recipe = state.control, _terms(state), self.recipe
    restarts = terms.restarts > 0
    # Until the first terms arrive, h stays. It is 0, or a stored run's, whose gate starts open.
    is_new = terms.gradient_norm == 0
    holds = jnp.where(is_new, 1, terms.holds)
    keeps = (holds > 0) * (1 - self.step_size * recipe.dual_leak * (1 - holds))
    factors = jnp.stack([keeps, terms.rates * self.is_active], 1)

    def move(leaf, factors, h, *others):
      if leaf.is_frozen:
        return h, jnp.float32(0)
      wide = dual_rules.moved(leaves.at_least_float32(h), factors, *others)
      h = buffers.stored(sketches.rounded_at_random(wide, h.dtype, self.count))
      return h, jax.lax.stop_gradient(leaves.squared_norm(h))

    trees = state.dual, sent, result
    dual, squares = stacks.map_alike(
      move, self.traits, *trees, rows=factors * ~restarts
    )

    # The rates are from earlier steps. A far longer one, as after a restart of the learning rate,
    # upsets the dual variable. This worker then ignores it, until all have restarted theirs.
    most = dual_rules.UPSET**2 * (
      control.dual_squares.sum() + terms.gradient_norm**2
    )
    is_invalid = ~(squares.sum() <= most) & ~is_new
    is_invalid |= dual_rules.is_invalid(state, self.axis_name) & ~restarts
    owner = jnp.where(
      is_invalid, -1, collectives.worker_index(self.axis_name) + 1
    )

    report = [self._whole(x) for x in report]
    by_leaf = self._whole(arrived[:-2].reshape(2, -1))
    arrived = jnp.hstack([by_leaf.ravel(), arrived[-2:]])
    has_spread = (self.count + 1) % self.hops == 0
    in_force = jnp.where(has_spread, arrived, control.terms[0])
    when = self.count, self.turns, recipe
    rho = jnp.where(is_new & (squares > 0), 1, control.gate.correlations)
    old = control.gate._replace(correlations=rho)
    new = control._replace(
      gate=gate.update_gate(old, report, self.is_active, *when),
      dual_squares=squares,
      terms=jnp.stack([in_force, arrived]),
    )
    return state._replace(
      dual=dual,
      row_owner=collectives.vary_like(owner, state.row_owner),
      control=_stored(new, control),
    )

  def _sent(self, x: jax.Array) -> jax.Array:
    """Leaves out the frozen leaves, which are on the last axis."""
    is_sent = _is_trained(self.traits)
    return x if is_sent.all() else x[..., is_sent]

  def _whole(self, x: jax.Array) -> jax.Array:
    """Undoes `_sent`, with zeros."""
    is_sent = _is_trained(self.traits)
    if is_sent.all():
      return x
    return jnp.where(is_sent, x[..., is_sent.cumsum() - 1], 0)


def _is_trained(traits: PyTree) -> np.ndarray:
  """Whether each leaf is not frozen."""
  return np.array([not x.is_frozen for x in jax.tree.leaves(traits)])


def _stored(new: PyTree, old: PyTree) -> PyTree:
  """Keeps small arrays whole. Their shards would need collectives that can deadlock a CPU."""
  return collectives.vary_like(jax.tree.map(shards.replicated, new), old)


def _terms(state: DualState) -> _Terms:
  """Returns the terms in force."""
  terms, count = state.control.terms[0], state.scales.size
  return _Terms(terms[:count], terms[count:-2], terms[-2], terms[-1])

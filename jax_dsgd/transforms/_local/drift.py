"""Corrections that keep local steps on different workers from drifting apart.

Each method has two parts: a transform of gradients for the inner chain of
`local_steps`, and a function for its `on_sync` that prepares the state of this
transform for the next round. The function finds the state anywhere inside the
inner state.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from jax_dsgd import collectives, exchange, ledger
from jax_dsgd._internal import checks, leaves
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.transforms._base.arguments import require_params
from jax_dsgd.transforms._base.control import control_field
from jax_dsgd.transforms._base.grad_fn import require_grad_fn
from jax_dsgd.transforms._local.state import OnSync


class DriftState(NamedTuple):
  """The state of `correct_drift`.

  Attributes:
    own: c_i, the control variate of this worker, float32.
    shared: c, the mean of all control variates, float32.
    total: the sum of the gradients of this round, float32.
    steps: the number of gradients in this sum, int32.
    active: whether the worker takes part in this round.
    bytes_sent: see `ledger.bytes_sent`.
  """

  own: PyTree
  shared: PyTree
  total: PyTree
  steps: jax.Array
  active: jax.Array
  bytes_sent: jax.Array


def correct_drift() -> optax.GradientTransformationExtraArgs:
  """Corrects local gradients with SCAFFOLD's control variates: `g - c_i + c`.

  So each worker moves along an estimate of the mean gradient, and not along its
  own.

  Returns:
    A transform of gradients. Put it first in `inner` of `local_steps`, with
    `on_sync=renew_drift_correction(axis_name)`. State: three float32 copies of
    the parameters. Reads `control.active`.

  >>> tx = correct_drift()
  >>> state = tx.init(jnp.zeros(1))._replace(own=jnp.array([2.0]), shared=jnp.array([0.5]))
  >>> tx.update(jnp.array([2.0]), state)[0].tolist()
  [0.5]

  Reference: Karimireddy, Kale, Mohri, Reddi, Stich, Suresh, "SCAFFOLD", arXiv
    1910.06378.
  """

  def init(params):
    like = leaves.communicated(params)
    counters = {
      'steps': jnp.zeros((), jnp.int32),
      'active': jnp.array(True),
      'bytes_sent': ledger.new_meter(),
    }
    return DriftState(
      own=leaves.zeros(like),
      shared=leaves.zeros(like),
      total=leaves.zeros(like),
      **collectives.vary_like_any(counters, params),
    )

  def update(updates, state, params=None, **extra):
    active = control_field(extra, 'active')
    gradients = leaves.communicated(updates, state.own)
    corrected = jax.tree.map(
      lambda g, own, shared: g - own + shared,
      gradients,
      state.own,
      state.shared,
    )

    # The sum becomes the next control variate, in `renew_drift_correction`.
    new_state = state._replace(
      total=jax.tree.map(jnp.add, state.total, gradients),
      steps=state.steps + 1,
      active=state.active if active is None else jnp.asarray(active, bool),
    )
    return leaves.merge(
      optax.tree.cast_like(corrected, gradients), updates
    ), new_state

  return optax.GradientTransformationExtraArgs(init, update)


def renew_drift_correction(axis_name: str) -> OnSync:
  """Computes the control variates of `correct_drift` for the next round.

      c_i <- mean of the K gradients of the round     on active workers, K > 0
      c   <- mean of c_i over all workers

  This is option II of the paper, `c_i - c + (x - y_i) / (K lr)` with SGD: there
  `(x - y_i) / lr` is the sum of K corrected gradients `g - c_i + c`.

  Args:
    axis_name: the workers' axis.

  Returns:
    `(state, params) -> state`, for `on_sync`. Sends one float32 copy of the
    model per round.
  """

  def renew(state: DriftState) -> DriftState:
    steps = jnp.maximum(state.steps, 1)
    mean = jax.tree.map(lambda total: total / steps, state.total)
    took_part = state.active & (state.steps > 0)
    own = leaves.select(took_part, mean, state.own)
    return DriftState(
      own=own,
      shared=collectives.mean(own, axis_name),
      total=jax.tree.map(jnp.zeros_like, state.total),
      steps=jnp.zeros_like(state.steps),
      active=state.active,
      bytes_sent=exchange.count_all_reduce(state.bytes_sent, own, axis_name),
    )

  return lambda state, params: leaves.map_kind(renew, state, DriftState)


class ProximalState(NamedTuple):
  """The state of `pull_to_start`."""

  start: PyTree  # the parameters at the start of this round


def pull_to_start(strength: float) -> optax.GradientTransformationExtraArgs:
  """Adds the gradient of a proximal term: `g + strength (x - x_start)`.

  So workers stay close to where the round began, as in FedProx.

  Args:
    strength: mu >= 0, of the term `mu/2 |x - x_start|^2`.

  Returns:
    A transform of gradients that needs `params`. Put it in `inner` of
    `local_steps`, with `on_sync=renew_start`. State: one copy of the
    parameters.

  Raises:
    ValueError: a negative strength, no params.

  >>> tx = pull_to_start(0.5)
  >>> tx.update(jnp.array([1.0]), tx.init(jnp.array([0.0])), jnp.array([4.0]))[0].tolist()
  [3.0]

  Reference: Li, Sahu, Zaheer, Sanjabi, Talwalkar, Smith, "Federated
    Optimization in Heterogeneous Networks" (FedProx), arXiv 1812.06127.
  """
  strength = checks.number('pull_to_start: strength', strength, at_least=0)

  def init(params):
    return ProximalState(start=leaves.model_copy(leaves.communicated(params)))

  def update(updates, state, params=None, **extra):
    require_params('pull_to_start', params)
    new_updates = jax.tree.map(
      lambda g, x, start: (g + strength * (x - start)).astype(g.dtype),
      leaves.communicated(updates, params),
      leaves.communicated(params),
      state.start,
    )
    return leaves.merge(new_updates, updates), state

  return optax.GradientTransformationExtraArgs(init, update)


def renew_start(state: Any, params: PyTree) -> Any:
  """Sets the start of the next round for `pull_to_start`; for `on_sync` of `local_steps`."""
  # Find parameters by their path, because `optax.masked` leaves some out of the
  # state.
  new_start = dict(jax.tree_util.tree_leaves_with_path(params))

  def renew(state: ProximalState) -> ProximalState:
    start = jax.tree_util.tree_map_with_path(
      lambda path, old: new_start[path], state.start
    )
    return ProximalState(start=start)

  return leaves.map_kind(renew, state, ProximalState)


class RecursiveState(NamedTuple):
  """The state of `recursive_gradients`.

  Attributes:
    rounds: rounds since the start, int32.
    fresh: whether the next step is the first of a round.
    shared: v, the estimate of the mean gradient at the start of this round,
      float32.
    own: u, this worker's estimate at its previous step, float32.
    start: the parameters at the start of this round.
    previous: the parameters at this worker's previous step.
    bytes_sent: see `ledger.bytes_sent`.
  """

  rounds: jax.Array
  fresh: jax.Array
  shared: PyTree
  own: PyTree
  start: PyTree
  previous: PyTree
  bytes_sent: jax.Array


def recursive_gradients(
  *, axis_name: str, stage: int
) -> optax.GradientTransformationExtraArgs:
  """Estimates the mean gradient recursively, across rounds and across local steps (SARAH).

      first step of a stage   v = u = mean_w g_w(x)
      first step of a round   v <- v + mean_w [g_w(x) - g_w(x_start)],   u = v,   x_start = x
      other steps             u <- u + g_w(x) - g_w(x_previous)

  Both gradients of a difference use the batch of this step. A stage starts from
  the mean gradient of the current batches, so use large batches there.

  Args:
    axis_name: the workers' axis.
    stage: rounds per stage.

  Returns:
    A transform of gradients that needs `params` and `grad_fn`. Put it in
    `inner` of `local_steps`, with `on_sync=renew_recursion`. Sends the model
    once per round. State: four copies of the parameters.

  Raises:
    ValueError: a stage that is not an integer >= 1, no params, no grad_fn.

  >>> from jax_dsgd import transforms
  >>> tx = recursive_gradients(axis_name='workers', stage=2)
  >>> state = jax.vmap(tx.init)(jnp.zeros(2))
  >>> def step(g, state, x):
  ...   _, grad_fn = transforms.gradients_of(lambda x: g, x)
  ...   return tx.update(g, state, x, grad_fn=grad_fn)[0]
  >>> gradients = jnp.array([1.0, 3.0])
  >>> jax.vmap(step, axis_name='workers')(gradients, state, jnp.zeros(2)).tolist()
  [2.0, 2.0]
  """
  stage = checks.integer('recursive_gradients: stage', stage)

  def update(updates, state, params=None, *, grad_fn=None, **extra):
    grad_fn = require_grad_fn('recursive_gradients', updates, params, grad_fn)
    x = leaves.communicated(params)
    collectives.require_varying(x, axis_name)

    # How the gradient changed since the start of the last round, or since the
    # previous step.
    gradients = leaves.communicated(updates, params)
    old_x = leaves.select(state.fresh, state.start, state.previous)
    old_gradients = leaves.communicated(
      grad_fn(leaves.merge(old_x, params)), params
    )
    change = jax.tree.map(
      jnp.subtract, leaves.at_least_float32(gradients), old_gradients
    )

    def first_step():
      starts_stage = state.rounds % stage == 0
      estimate = jax.tree.map(
        lambda v, d, g: jnp.where(starts_stage, g, v + d),
        state.shared,
        change,
        gradients,
      )
      # v is equal on all workers, so the mean of v + d is v plus the mean of d.
      shared = collectives.mean(estimate, axis_name)
      bytes_sent = exchange.count_all_reduce(
        state.bytes_sent, shared, axis_name
      )
      result = (shared, shared, x, bytes_sent)
      return collectives.vary_like(result, other_step())

    def other_step():
      own = jax.tree.map(jnp.add, state.own, change)
      return state.shared, own, state.start, state.bytes_sent

    is_first = collectives.uniform(state.fresh, axis_name)
    shared, own, start, bytes_sent = jax.lax.cond(
      is_first, first_step, other_step
    )
    new_state = RecursiveState(
      rounds=state.rounds,
      fresh=jnp.zeros_like(state.fresh),
      shared=shared,
      own=own,
      start=start,
      previous=x,
      bytes_sent=bytes_sent,
    )
    return leaves.merge(
      optax.tree.cast_like(own, gradients), updates
    ), new_state

  return optax.GradientTransformationExtraArgs(_init_recursion, update)


def _init_recursion(params: PyTree) -> RecursiveState:
  x = leaves.communicated(params)
  counters = {
    'rounds': jnp.zeros((), jnp.int32),
    'fresh': jnp.array(True),
    'bytes_sent': ledger.new_meter(),
  }
  return RecursiveState(
    shared=leaves.zeros(x),
    own=leaves.zeros(x),
    start=leaves.model_copy(x),
    previous=leaves.model_copy(x),
    **collectives.vary_like_any(counters, params),
  )


def renew_recursion(state: Any, params: PyTree) -> Any:
  """Starts the next round of `recursive_gradients`; for `on_sync` of `local_steps`."""

  def renew(state: RecursiveState) -> RecursiveState:
    return state._replace(
      rounds=state.rounds + 1, fresh=jnp.ones_like(state.fresh)
    )

  return leaves.map_kind(renew, state, RecursiveState)

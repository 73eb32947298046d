"""Means over workers of which some are late (elastic consistency)."""

from __future__ import annotations

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from jax_dsgd import collectives, exchange, ledger
from jax_dsgd._internal import leaves
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.transforms._base.control import required_control_field


class LateState(NamedTuple):
  """The state of `fold_late` and `substitute_missing`."""

  late: PyTree  # what the next step adds to its mean, float32
  bytes_sent: jax.Array  # see `ledger.bytes_sent`


def fold_late(*, axis_name: str) -> optax.GradientTransformationExtraArgs:
  """Averages the updates that are in time, and adds late ones in the next step.

      u' = (1/W) sum_{in time} u_j + (1/W) sum_{late in the previous step} u_j

  A step continues as soon as enough updates have arrived. This is norm-bounded
  elastic consistency.

  Args:
    axis_name: the workers' axis.

  Returns:
    A transform that needs `control.active`, False for a late worker. The
    compiled program sends the updates twice, in one all-reduce; a network sends
    them once, some of them later. State: one copy of the updates.

  Raises:
    ValueError: no `control.active`.

  >>> from jax_dsgd import transforms
  >>> tx = fold_late(axis_name='workers')
  >>> step = jax.vmap(tx.update, axis_name='workers')
  >>> control = transforms.Control(active=jnp.array([True, False]))
  >>> updates, state = step(jnp.array([2.0, 4.0]), jax.vmap(tx.init)(jnp.zeros(2)), control=control)
  >>> updates.tolist()
  [1.0, 1.0]
  >>> step(jnp.zeros(2), state, control=control)[0].tolist()  # the late update has arrived
  [2.0, 2.0]

  Reference: Nadiradze, Markov, Chatterjee, Kungurtsev, Alistarh, "Elastic
    Consistency", arXiv 2001.05918.
  """

  def update(updates, state, params=None, **extra):
    collectives.require_varying(updates, axis_name, params)
    active = required_control_field(extra, 'active', 'fold_late')
    own = leaves.communicated(updates, state.late)
    in_time, late, _ = _mean_by_arrival(own, active, axis_name)
    mean = jax.tree.map(jnp.add, in_time, state.late)
    new_state = _next_state(state, late, own, axis_name)
    return leaves.merge(optax.tree.cast_like(mean, own), updates), new_state

  return optax.GradientTransformationExtraArgs(_init, update)


def substitute_missing(
  *, axis_name: str
) -> optax.GradientTransformationExtraArgs:
  """Averages updates, with a worker's own in place of each late one, corrected in the next step.

      u_i' = (1/W) [sum_{in time} u_j + sum_{late} u_i] + c_i;   c_i <- (1/W) sum_{late} (u_j - u_i)

  Until the next step, workers differ by what is missing. This is
  variance-bounded elastic consistency.

  Args:
    axis_name: the workers' axis.

  Returns:
    A transform that needs `control.active`, False for a late worker. The
    compiled program sends the updates twice, in one all-reduce; a network sends
    them once, some of them later. State: one copy of the updates.

  Raises:
    ValueError: no `control.active`.

  >>> from jax_dsgd import transforms
  >>> tx = substitute_missing(axis_name='workers')
  >>> step = jax.vmap(tx.update, axis_name='workers')
  >>> control = transforms.Control(active=jnp.array([True, False]))
  >>> updates, state = step(jnp.array([2.0, 4.0]), jax.vmap(tx.init)(jnp.zeros(2)), control=control)
  >>> updates.tolist()
  [2.0, 3.0]
  >>> step(jnp.zeros(2), state, control=control)[0].tolist()  # the late update has arrived
  [1.0, 0.0]

  Reference: Nadiradze, Markov, Chatterjee, Kungurtsev, Alistarh, "Elastic
    Consistency", arXiv 2001.05918.
  """

  def update(updates, state, params=None, **extra):
    collectives.require_varying(updates, axis_name, params)
    active = required_control_field(extra, 'active', 'substitute_missing')
    own = leaves.communicated(updates, state.late)
    in_time, late, late_fraction = _mean_by_arrival(own, active, axis_name)
    wide = leaves.at_least_float32(own)
    mean = jax.tree.map(
      lambda a, u, c: a + late_fraction * u + c, in_time, wide, state.late
    )
    correction = jax.tree.map(
      lambda late, u: late - late_fraction * u, late, wide
    )
    new_state = _next_state(state, correction, own, axis_name)
    return leaves.merge(optax.tree.cast_like(mean, own), updates), new_state

  return optax.GradientTransformationExtraArgs(_init, update)


def _init(params: PyTree) -> LateState:
  return LateState(
    late=leaves.zeros(leaves.communicated(params)),
    bytes_sent=collectives.vary_like_any(ledger.new_meter(), params),
  )


def _next_state(
  state: LateState, late: PyTree, sent: PyTree, axis_name: str
) -> LateState:
  bytes_sent = exchange.count_all_reduce(state.bytes_sent, sent, axis_name)
  return ledger.mark_modeled(LateState(late=late, bytes_sent=bytes_sent))


def _mean_by_arrival(
  updates: PyTree, active: Any, axis_name: str
) -> tuple[PyTree, PyTree, jax.Array]:
  """Splits the mean over workers by arrival.

  Returns:
    `(1/W) sum_{in time} u_j`, `(1/W) sum_{late} u_j`, and the fraction of
    workers that are late.
  """
  own = leaves.at_least_float32(updates)
  in_time = jax.tree.map(lambda u: jnp.where(active, u, 0), own)
  late = jax.tree.map(lambda u: jnp.where(active, 0, u), own)
  is_late = jnp.where(active, 0.0, 1.0)
  return collectives.mean((in_time, late, is_late), axis_name)

"""Rounds in which only some workers step, or are averaged in groups."""

from __future__ import annotations

from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jax_dsgd import collectives, ledger
from jax_dsgd._internal import leaves
from jax_dsgd.transforms._base.arguments import require_params
from jax_dsgd.transforms._base.control import (
  control_field,
  required_control_field,
)
from jax_dsgd.transforms._base.updates import apply_in_float32, as_updates


class GroupsState(NamedTuple):
  """The state of `mix_groups`."""

  bytes_sent: jax.Array  # see `ledger.bytes_sent`


def mix_groups(*, axis_name: str) -> optax.GradientTransformationExtraArgs:
  """Averages parameters in the groups of `control.group`: partial all-reduce.

      x_i <- sum_{j in group of i} w_j (x_j + u_j) / sum_{j in group of i} w_j

  Groups may have any sizes, and change in every step. A worker with a negative
  group steps alone. The weights are `control.weight`, or equal.

  Args:
    axis_name: the workers' axis.

  Returns:
    A transform that needs `params` and `control`; put it last in a chain. The
    compiled program sends the model twice in pieces, like an all-reduce over
    all workers. `bytes_sent` counts a ring all-reduce inside the group, `2 (g -
    1) / g` models for g workers. State: counters.

  Raises:
    ValueError: no params, no `control.group`.

  >>> from jax_dsgd import transforms
  >>> tx = mix_groups(axis_name='workers')
  >>> params = jnp.array([0.0, 4.0, 5.0])
  >>> state = jax.vmap(tx.init)(params)
  >>> control = transforms.Control(group=jnp.array([0, 0, 1]))
  >>> step = jax.vmap(tx.update, axis_name='workers')
  >>> step(jnp.zeros(3), state, params, control=control)[0].tolist()
  [2.0, -2.0, 0.0]

  Reference: Luo, He, Zhuo, Qian, "Prague: High-Performance Heterogeneity-Aware
    Asynchronous Decentralized Training", arXiv 1909.08029.
  """

  def init(params):
    return GroupsState(
      bytes_sent=collectives.vary_like_any(ledger.new_meter(), params)
    )

  def update(updates, state, params=None, **extra):
    require_params('mix_groups', params)
    if cut := extra.get('cut'):
      if control_field(extra, 'group') is not None:
        raise ValueError('on actors, only the policy may set control.group')
      cut.record('mix_groups', updates=updates)
      return updates, state
    group = required_control_field(extra, 'group', 'mix_groups')
    x = leaves.communicated(params)
    collectives.require_varying(x, axis_name)

    # Average where the step leads.
    new_x = apply_in_float32(params, updates)
    matrix, group_size = _group_matrix(
      group, control_field(extra, 'weight'), axis_name
    )
    mixed = collectives.mix_by_matrix(new_x, matrix, axis_name)
    is_alone = jnp.asarray(group) < 0
    mixed = leaves.select(is_alone, new_x, mixed)
    new_updates = as_updates(
      jax.tree.map(jnp.subtract, mixed, x), updates, params
    )

    # Count the bytes of a ring all-reduce in a group of g workers, g = 1 for a
    # worker alone.
    workers = collectives.worker_count(axis_name)
    nbytes = ledger.payload_bytes(x)
    table = np.array([2 * (g - 1) * nbytes // g for g in range(1, workers + 1)])
    row = jnp.where(is_alone, 1, group_size) - 1
    new_state = GroupsState(bytes_sent=ledger.add(state.bytes_sent, table, row))
    return new_updates, ledger.mark_modeled(new_state)

  return optax.GradientTransformationExtraArgs(init, update)


def _group_matrix(
  group: jax.Array, weight: jax.Array | None, axis_name: str
) -> tuple[jax.Array, jax.Array]:
  """Returns the mixing matrix [workers, workers], and the size of this worker's group."""
  own_weight = (
    jnp.ones(()) if weight is None else jnp.asarray(weight, jnp.float32)
  )
  own = (jnp.asarray(group, jnp.int32), own_weight)
  groups, weights = collectives.gather(own, axis_name)  # [workers]
  same_group = groups[:, None] == groups[None, :]

  # Normalize the weights of each group; where all are zero, use equal weights.
  weighted = jnp.where(same_group, weights, 0)
  total = weighted.sum(axis=1, keepdims=True)
  equal = same_group / same_group.sum(axis=1, keepdims=True)
  matrix = jnp.where(
    total > 0, weighted / jnp.where(total > 0, total, 1), equal
  )
  return matrix, (groups == group).sum()

"""Averages in small groups that do not wait for late workers."""

from __future__ import annotations

from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jax_dsgd import collectives, compressors, exchange, memories, topologies
from jax_dsgd._internal import checks, leaves
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.transforms._base.arguments import require_params
from jax_dsgd.transforms._base.control import control_field
from jax_dsgd.transforms._base.updates import apply_in_float32, as_updates
from jax_dsgd.transforms._gossip.mix import require_row_stochastic


class WaitAvoidingState(NamedTuple):
  """The state of `mix_without_waiting`."""

  # b: this worker's send buffer, from which the others read while it is late
  buffer: PyTree
  exchange: exchange.ExchangeState


def mix_without_waiting(
  topology: topologies.Topology, *, axis_name: str, group_size: int, period: int
) -> optax.GradientTransformationExtraArgs:
  """Averages parameters in changing groups, and regularly over all workers.

      y = x + u
      every period-th step   x' = mean of y over all workers
      other steps            z = mean of the group's b, where b = y, or the previous y if late
                             x' = z, or (S z + y) / (S + 1) if late

  A worker is late if `control.late` says so. The others then use what is in its
  send buffer, and it adds its own y to the average that it finds. Without
  `control` no worker is late.

  Args:
    topology: `one_peer_hypercube(W)`. log2 S of its rounds in a row average
      over groups of S, and all rounds of its period average over all workers.
    axis_name: the workers' axis.
    group_size: S, a power of two.
    period: steps from one average over all workers to the next.

  Returns:
    A transform that needs `params`; last in a chain. Sends the model log2 S
    times per step, first in its own dtype and then in float32, and once in an
    all-reduce every `period` steps. State: a copy of the parameters.

  Raises:
    ValueError: a group size that is not a power of two up to W, a topology
      whose rounds do not average over such groups, a period below 1, no params.

  >>> from jax_dsgd import topologies
  >>> cube = topologies.one_peer_hypercube(4)
  >>> tx = mix_without_waiting(cube, axis_name='workers', group_size=2, period=10)
  >>> params = jnp.array([0.0, 2.0, 4.0, 6.0])
  >>> state = jax.vmap(tx.init)(params)
  >>> updates, _ = jax.vmap(tx.update, axis_name='workers')(jnp.zeros(4), state, params)
  >>> (params + updates).tolist()
  [1.0, 1.0, 5.0, 5.0]

  Reference: Li, Ben-Nun, Nadiradze, Di Girolamo, Dryden, Alistarh, Hoefler,
    "Breaking (Global) Barriers in Parallel Stochastic Optimization with
    Wait-Avoiding Group Averaging", arXiv 2005.00124. The group formula was not
    checked against the paper. The official code averages before the step
    (`before_step`). In one compiled program collectives wait for all workers,
    so lateness comes from the schedule of events of `simulation`.
  """
  require_row_stochastic('mix_without_waiting', topology)
  rounds_per_step = _rounds_per_step(group_size, topology.size)
  _require_groups(topology, rounds_per_step)
  checks.integer('mix_without_waiting: period', period)
  memory = memories.none()
  group_channel = exchange.mixing_channel(
    topology,
    compressors.identity(),
    axis_name=axis_name,
    rounds=(1.0,) * rounds_per_step,
  )
  global_channel = exchange.mean_channel(
    compressors.identity(), axis_name=axis_name
  )

  def matrix_at(step: int) -> np.ndarray:
    if (step + 1) % period == 0:
      return np.full((topology.size,) * 2, 1 / topology.size)
    return _product(topology, step * rounds_per_step, rounds_per_step)

  def init(params):
    return WaitAvoidingState(
      buffer=leaves.model_copy(leaves.communicated(params)),
      exchange=exchange.init(
        params, memory=memory, channel=group_channel, seed=0
      ),
    )

  def update(updates, state, params=None, **extra):
    require_params('mix_without_waiting', params)
    if cut := extra.get('cut'):
      cut.record('mix_without_waiting', updates=updates, matrix_at=matrix_at)
      return updates, state
    old_params = leaves.communicated(params)
    collectives.require_varying(old_params, axis_name)
    stepped = optax.tree.cast_like(
      apply_in_float32(params, updates), old_params
    )
    late = control_field(extra, 'late')

    # Both branches return the new parameters, in float32 or wider, and the
    # state of the exchange.
    result_like = (leaves.at_least_float32(stepped), state.exchange)

    def average(y, channel):
      _, mean, exchange_state = exchange.update(
        y, state.exchange, memory=memory, channel=channel
      )
      result = (optax.tree.cast_like(mean, result_like[0]), exchange_state)
      return collectives.vary_like(result, result_like)

    def average_group():
      if late is None:
        return average(stepped, group_channel)
      # The group uses the old buffer of a late worker, which adds its own y to
      # the average.
      message = leaves.select(late, state.buffer, stepped)
      mean, exchange_state = average(message, group_channel)
      joined = jax.tree.map(
        lambda z, y: (group_size * z + y) / (group_size + 1), mean, stepped
      )
      return leaves.select(late, joined, mean), exchange_state

    is_global = collectives.uniform(
      (state.exchange.count + 1) % period == 0, axis_name
    )
    new_params, exchange_state = jax.lax.cond(
      is_global, lambda: average(stepped, global_channel), average_group
    )

    displacements = jax.tree.map(jnp.subtract, new_params, old_params)
    new_state = WaitAvoidingState(buffer=stepped, exchange=exchange_state)
    return as_updates(displacements, updates, params), new_state

  return optax.GradientTransformationExtraArgs(init, update)


def _rounds_per_step(group_size: int, workers: int) -> int:
  """Returns log2 of the group size."""
  group_size = checks.integer(
    'mix_without_waiting: group_size', group_size, at_most=workers
  )
  if group_size & (group_size - 1):
    raise ValueError(
      f'mix_without_waiting: group_size must be a power of two, got {group_size}'
    )
  return group_size.bit_length() - 1


def _require_groups(topology: topologies.Topology, rounds: int) -> None:
  """Refuses a topology whose `rounds` rounds in a row do not average over groups of 2^rounds."""
  group_size = 2**rounds
  for first_round in {
    t * rounds % topology.period for t in range(topology.period)
  }:
    product = _product(topology, first_round, rounds)

    # A stochastic matrix that is a projection averages over groups.
    is_projection = np.allclose(product @ product, product)
    if not is_projection or not np.allclose(product.diagonal(), 1 / group_size):
      raise ValueError(
        f'mix_without_waiting: topology must be one_peer_hypercube(W), or average over groups of '
        f'{group_size} in {rounds} rounds, got {topology.name!r}'
      )


def _product(
  topology: topologies.Topology, first: int, rounds: int
) -> np.ndarray:
  """Returns the mixing matrix of some rounds in a row."""
  product = np.eye(topology.size)
  for k in range(rounds):
    product = topology.matrix(first + k) @ product
  return product

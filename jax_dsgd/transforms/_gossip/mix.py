"""Transforms that average parameters with neighbors."""

from __future__ import annotations

from collections.abc import Sequence

import jax
import numpy as np
import optax

from jax_dsgd import collectives, compressors, exchange, memories, topologies
from jax_dsgd._internal import checks, leaves, tags
from jax_dsgd.transforms._base import first_row
from jax_dsgd.transforms._base.arguments import require_params
from jax_dsgd.transforms._base.updates import apply_in_float32, as_updates


class ModelReferenceState(memories.ReferenceState):
  """The reference memory of gossip, whose copies follow the parameters."""

  __slots__ = ()
  of_model = ('reference',)  # See `membership`


def mix_neighbors(
  topology: topologies.Topology,
  *,
  axis_name: str,
  rounds: Sequence[float] = (1.0,),
) -> optax.GradientTransformationExtraArgs:
  """Averages parameters with neighbors after each step.

      x_i' = sum_j W_t[i, j] (x_j + u_j)

  It comes last in a chain, and returns the displacement `x' - x` as the update.
  Use `before_step` to average first and then step.

  Args:
    topology: W_t; each call uses its next round.
    axis_name: the workers' axis.
    rounds: one weight for each round of mixing per call. Weights of 1 are plain
      rounds; the weights of `chebyshev` mix faster than as many plain rounds.

  Returns:
    A transform that needs `params`. Sends each leaf once to each neighbor of
    the first round, in its own dtype, and in float32 in later rounds; sums in
    float32. If W_t is doubly stochastic, it preserves the mean over workers up
    to rounding. State: counters.

  Raises:
    ValueError: no params, a topology that never mixes or whose rows do not sum
      to 1, a topology of another size than the axis (when first called), a
      complex leaf.

  >>> from jax_dsgd import topologies
  >>> tx = mix_neighbors(topologies.complete(2), axis_name='workers')
  >>> params = jnp.array([0.0, 4.0])
  >>> state = jax.vmap(tx.init)(params)
  >>> jax.vmap(tx.update, axis_name='workers')(jnp.zeros(2), state, params)[0].tolist()
  [2.0, -2.0]

  Reference: Lian et al., "Can Decentralized Algorithms Outperform Centralized
    Algorithms?", arXiv 1705.09056.
  """
  require_row_stochastic('mix_neighbors', topology)
  channel = exchange.mixing_channel(
    topology,
    compressors.identity(),
    axis_name=axis_name,
    rounds=rounds,
    relative=True,
  )
  return mix_through(
    channel, memories.none(), axis_name=axis_name, name='mix_neighbors'
  )


def mix_compressed(
  topology: topologies.Topology,
  compressor: compressors.CompressorOrPolicy,
  *,
  axis_name: str,
  consensus_rate: float,
  memory: memories.Memory | None = None,
  trigger: exchange.Trigger | None = None,
  seed: int = 0,
) -> optax.GradientTransformationExtraArgs:
  """Averages parameters with neighbors, with compressed messages.

      y = x + u;   x' = y + g received

  `received` is that of `memories`, for R = W - I. With the reference memory this
  is CHOCO gossip: workers send the difference to a shared copy, so consensus is
  a fixed point. The residual memory resembles DeepSqueeze; without memory it is
  naive compression. All of them preserve the mean over workers, whatever the
  compressor drops. Only the parameters themselves are rounded: where all updates
  cancel, this moved the mean of float32 parameters by 0.2 % in 10^5 steps.

  Args:
    topology: W_t; each call uses its next round. A reference memory needs a
      topology that does not change over time.
    compressor: the compressor of all leaves, or a policy
      (`compressors.by_leaf`).
    axis_name: the workers' axis.
    consensus_rate: g, in (0, 1]; stronger compression needs a smaller rate.
    memory: the reference memory if None.
    trigger: None, or whether a worker sends: a function of the squared norm of
      its message (with a reference, of the distance to its copy) and of the
      count of calls. The neighbors of a worker that does not send go on with
      its copy. One compiled program sends zeros instead, which are not counted.
    seed: the seed of random compressors.

  Returns:
    A transform that needs `params`; last in a chain. Sends each payload once to
    each neighbor of the round. State: that of the memory.

  Raises:
    ValueError: no params, a consensus rate outside (0, 1], a topology that
      never mixes or whose rows do not sum to 1, a topology that changes over
      time with a reference memory, a topology of another size than the axis
      (when first called), a complex leaf.

  >>> from jax_dsgd import topologies
  >>> tx = mix_compressed(
  ...   topologies.complete(2), compressors.top_k(k=1), axis_name='workers', consensus_rate=1.0)
  >>> params = jnp.array([[0.0, 1.0], [4.0, 1.0]])
  >>> state = jax.vmap(tx.init)(params)
  >>> updates, _ = jax.vmap(tx.update, axis_name='workers')(jnp.zeros((2, 2)), state, params)
  >>> (params + updates).tolist()  # the first worker sent its second entry, the other its first
  [[2.0, 0.5], [2.0, 1.5]]

  Reference: Koloskova, Stich, Jaggi, "Decentralized Stochastic Optimization and
    Gossip Algorithms with Compressed Communication", arXiv 1902.00340;
    there the sum of W C(.) is kept instead of that of (W - I) C(.), and its
    rounding errors move the mean over workers in long runs.
  """
  memory = memories.reference() if memory is None else memory
  memories.require_memory('mix_compressed: memory', memory)
  checks.number(
    'mix_compressed: consensus_rate', consensus_rate, above=0, at_most=1
  )
  require_row_stochastic('mix_compressed', topology)
  if topology.period > 1 and memory.kind == 'reference':
    raise ValueError(
      'mix_compressed: topology must not change over time with a reference memory, got '
      f'{topology.name!r} of period {topology.period}'
    )
  tx = mix_through(
    exchange.mixing_channel(
      topology, compressor, axis_name=axis_name, relative=True
    ),
    memory,
    axis_name=axis_name,
    consensus_rate=consensus_rate,
    trigger=trigger,
    seed=seed,
    name='mix_compressed',
  )
  if memory.kind != 'reference':  # The matrix of a large graph is costly.
    return tx
  reduction = topology.matrix() - np.eye(topology.size)
  return first_row.with_references(tx, memory, axis_name, reduction)


def mix_through(
  channel: exchange.Channel,
  memory: memories.Memory,
  *,
  axis_name: str,
  consensus_rate: float = 1.0,
  trigger: exchange.Trigger | None = None,
  seed: int | None = 0,
  name: str,
) -> optax.GradientTransformationExtraArgs:
  """Steps, and then moves by what a memory and a relative channel deliver."""

  def init(params):
    state = exchange.init(params, memory=memory, channel=channel, seed=seed)
    if isinstance(state.memory, memories.ReferenceState):
      copies = map(leaves.model_copy, state.memory)
      state = state._replace(memory=ModelReferenceState(*copies))
    return state

  @tags.tag_axes(axis_name)
  def update(updates, state, params=None, **extra):
    require_params(name, params)
    old_params = leaves.communicated(params)
    collectives.require_varying(old_params, axis_name)

    # Send the parameters after the step, in their own dtype.
    stepped = apply_in_float32(params, updates)
    message = optax.tree.cast_like(stepped, old_params)
    _, received, new_state = exchange.update(
      message, state, memory=memory, channel=channel, trigger=trigger
    )

    # Add the displacement to the step, not to the parameters: their rounding
    # errors would add up. Leaves that the channel does not send only step.
    steps = leaves.at_least_float32(leaves.communicated(updates, params))
    displacements = jax.tree.map(
      lambda d, u: u if d is None else u + consensus_rate * d,
      exchange.select_sent(channel, received),
      steps,
      is_leaf=lambda d: d is None,
    )
    return as_updates(displacements, updates, params), new_state

  return optax.GradientTransformationExtraArgs(init, update)


def require_row_stochastic(name: str, topology: topologies.Topology) -> None:
  """Refuses a topology that never mixes, or for which consensus is not a fixed point."""
  topologies.require_topology(f'{name}: topology', topology)
  if not topology.row_stochastic:
    raise ValueError(
      f'{name}: the rows of the topology must sum to 1, got {topology.name!r}: mix_push_sum is for '
      'directed graphs'
    )

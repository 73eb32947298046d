"""Gossip on directed graphs: push-sum."""

from __future__ import annotations

from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax

from jax_dsgd import collectives, compressors, exchange, memories, topologies
from jax_dsgd._internal import leaves
from jax_dsgd.transforms._base.arguments import require_params
from jax_dsgd.transforms._base.updates import apply_in_float32, as_updates


class PushSumState(NamedTuple):
  """The state of `mix_push_sum`."""

  push_sum_weight: jax.Array  # w, this worker's weight, float32
  exchange: exchange.ExchangeState


def mix_push_sum(
  topology: topologies.Topology, *, axis_name: str
) -> optax.GradientTransformationExtraArgs:
  """Averages parameters over a directed graph.

      z_i = w_i x_i + u_i;   z' = A z;   w' = A w;   x_i' = z_i' / w_i'

  The parameters are the de-biased x, at which gradients are computed and models
  are evaluated. The columns of A sum to 1, so the sum of w_i stays W, and the
  sum of z_i changes by the sum of u_i. If A is doubly stochastic, all w_i are 1
  and this is `mix_neighbors`. Use it where links work in one direction only.

  Args:
    topology: A_t, column stochastic; each call uses its next round.
    axis_name: the workers' axis.

  Returns:
    A transform that needs `params`; last in a chain. Sends each leaf, in its
    own dtype, and 4 bytes once to each receiver of the round. Preserves the
    weighted mean `sum_i w_i x_i / W`. State: one number per worker.

  Raises:
    ValueError: no params, a topology that never mixes or whose columns do not
      sum to 1, a topology of another size than the axis (when first called), a
      complex leaf.

  >>> from jax_dsgd import topologies
  >>> tx = mix_push_sum(topologies.directed_ring(2), axis_name='workers')
  >>> params = jnp.array([0.0, 4.0])
  >>> state = jax.vmap(tx.init)(params)
  >>> jax.vmap(tx.update, axis_name='workers')(jnp.zeros(2), state, params)[0].tolist()
  [2.0, -2.0]

  Reference: Kempe, Dobra, Gehrke, "Gossip-based computation of aggregate
    information", FOCS 2003; Assran, Loizou, Ballas, Rabbat, "Stochastic
    Gradient Push", arXiv 1811.10792.
  """
  topologies.require_topology('mix_push_sum: topology', topology)
  if not topology.column_stochastic:
    raise ValueError(
      f'mix_push_sum: the columns of the topology must sum to 1, got {topology.name!r}'
    )
  memory = memories.none()
  channel = exchange.mixing_channel(
    topology, compressors.identity(), axis_name=axis_name
  )

  def init(params):
    weight = collectives.vary_like_any(jnp.ones(()), params)
    message = (leaves.communicated(params), weight)
    return PushSumState(
      push_sum_weight=weight,
      exchange=exchange.init(message, memory=memory, channel=channel, seed=0),
    )

  def update(updates, state, params=None, **extra):
    require_params('mix_push_sum', params)
    old_params = leaves.communicated(params)
    collectives.require_varying(old_params, axis_name)

    # z = w x + u, computed as (x + u) + (w - 1) x, which is exact where the
    # weight is 1.
    weight = state.push_sum_weight
    stepped = apply_in_float32(params, updates)
    biased = jax.tree.map(
      lambda y, x: y + (weight - 1) * x, stepped, old_params
    )

    # Mix values and weights alike.
    message = (optax.tree.cast_like(biased, old_params), weight)
    _, (mixed, weight), exchange_state = exchange.update(
      message, state.exchange, memory=memory, channel=channel
    )

    displacements = jax.tree.map(lambda z, x: z / weight - x, mixed, old_params)
    new_state = PushSumState(push_sum_weight=weight, exchange=exchange_state)
    return as_updates(displacements, updates, params), new_state

  return optax.GradientTransformationExtraArgs(init, update)

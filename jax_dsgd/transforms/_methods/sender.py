"""Sends a tree through a method's exchange, and keeps the state that all six methods have.

That state is nested: [DualState around] DriftState around OwnedState around ExchangeState.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import optax

from jax_dsgd import collectives, exchange, ledger
from jax_dsgd._internal import leaves, tags
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.transforms._methods import drift, dual
from jax_dsgd.transforms._methods.exchanges import OwnedState
from jax_dsgd.transforms._methods.optimizer_traits import trained_leaves
from jax_dsgd.transforms._methods.recipe import Recipe, current

SenderState = dual.DualState | drift.DriftState


class Sent(NamedTuple):
  """The result of `Sender.send`."""

  # The mean over the workers, or gossip's mix with the neighbors
  result: PyTree
  state: SenderState
  own: PyTree = None  # the leaves that were sent; None if no exchange ran
  header: PyTree = None  # what a neighbor has sent beside gossip's payload
  rider: Any = ()  # the averaged `exchange.Rider`


@dataclasses.dataclass(frozen=True, kw_only=True)
class Sender:
  """Exchanges the leaves that are not frozen, and measures the client drift.

  Attributes:
    exchange: the transform that compresses and communicates, with an `OwnedState`.
    axis_name: the workers' axis.
    recipe: the constants, by default those that hold when the sender is built.
    period: the steps per round; None if every step is exchanged.
    mixes_models: whether the exchange gives each worker another result, as in gossip.
  """

  exchange: optax.GradientTransformationExtraArgs
  axis_name: str
  recipe: Recipe = dataclasses.field(default_factory=current.get)
  period: int | None = None
  mixes_models: bool = False

  def init_sender(self, params: PyTree) -> SenderState:
    """Returns the state before the first exchange."""
    return drift.init_drift(params, self.exchange.init(params), self.recipe)

  def send(
    self,
    tree: PyTree,
    traits: PyTree,
    state: SenderState,
    params: PyTree,
    extra: dict[str, Any],
    can_overlap: bool = False,
    rider: Any = (),
  ) -> Sent:
    """Exchanges a tree. Unless that can overlap the backward pass, each phase is one message."""
    own = trained_leaves(tree, traits)
    if not jax.tree.leaves(own):
      return Sent(tree, state, rider=rider)
    if tags.is_shape_only_trace.value:
      # A plain mean is faster to trace than the exchange, and varies by worker in the same way.
      mean = collectives.mean(own, self.axis_name)
      mean = optax.tree.add_scale(own, 0, mean) if self.mixes_models else mean
      return Sent(leaves.merge(mean, tree), state, rider=rider)

    # Run the exchange, without the frozen leaves of its memory.
    old = exchange_state(state)
    memory = old.exchange.memory
    if memory:
      memory = memory._make(leaves.pruned(x, own) for x in memory)
    if not self.period and collectives.inner_axes():
      # Without a barrier, XLA keeps sharded gradients and old moments until it samples the drift.
      own = jax.tree.map(jax.lax.optimization_barrier, own)
    given = old.exchange._replace(memory=memory, channel=rider)
    new: Any
    with collectives.in_one_buffer(not can_overlap):
      result, new = self.exchange.update(
        own,
        old._replace(exchange=given),
        None if params is None else leaves.pruned(params, own),
        traits=trained_leaves(traits, traits),
        **extra,
      )
    arrived = new.exchange.channel
    has_header = self.mixes_models and arrived
    rider, header = arrived if has_header else (arrived, None)
    new = new._replace(exchange=new.exchange._replace(channel=()))

    # Record how the result differs from this worker's own tree.
    drift_state = _drift_state(state)._replace(exchange=leaves.merge(new, old))
    with tags.tag_counts(tags.LEAVES, self.count_leaves(traits)):
      drift_state = drift.measure_drift(
        drift_state, own, result, self.period or 1, self.recipe
      )
    state = _replace_drift_state(state, drift_state)
    return Sent(leaves.merge(result, tree), state, own, header, rider)

  def count_leaves(self, traits: PyTree) -> dict[str, int]:
    """Returns the numbers of leaves that `audit` prints."""
    is_frozen = [x.is_frozen for x in jax.tree.leaves(traits)]
    return {'leaves': len(is_frozen), 'frozen': sum(is_frozen)}


def exchange_state(state: SenderState) -> OwnedState:
  """Returns the state of `Sender.exchange`."""
  return _drift_state(state).exchange


def exchange_count(state: SenderState) -> jax.Array:
  """Returns the number of exchanges so far."""
  return exchange_state(state).exchange.count


def count_message(
  state: SenderState, kind: str, payload: PyTree, axis_name: str
) -> SenderState:
  """Adds a further collective, such as an 'all-reduce', to the ledger."""
  meter = exchange_state(state).exchange.bytes_sent
  nbytes = ledger.payload_bytes(payload)
  message = kind, nbytes, collectives.worker_count(axis_name)
  return _replace(state, bytes_sent=exchange.count_messages(meter, [message]))


def residual_of(state: SenderState) -> PyTree:
  """Returns the residual, or None without one."""
  return getattr(exchange_state(state).exchange.memory, 'residual', None)


def map_residual(
  function: Callable[..., Any], tree: PyTree, state: SenderState, *more: PyTree
) -> SenderState:
  """Replaces each leaf e of the residual, if there is one, by `function(leaves of trees, e)`."""
  if not (memory := exchange_state(state).exchange.memory):
    return state
  residual = jax.tree.map(function, tree, *more, memory.residual)
  return _replace(state, memory=memory._replace(residual=residual))


def with_channel(state: SenderState, carried: Any) -> SenderState:
  """Puts arrays in place of the channel's empty state, to carry them through a transform."""
  return _replace(state, channel=carried)


def _replace(state: SenderState, **fields: Any) -> SenderState:
  """Replaces fields of the innermost `ExchangeState`."""
  owned = exchange_state(state)
  owned = owned._replace(exchange=owned.exchange._replace(**fields))
  drift_state = _drift_state(state)._replace(exchange=owned)
  return _replace_drift_state(state, drift_state)


def _drift_state(state: SenderState) -> drift.DriftState:
  return state.exchange if isinstance(state, dual.DualState) else state


def _replace_drift_state(state: SenderState, new: Any) -> SenderState:
  is_wrapped = isinstance(state, dual.DualState)
  return state._replace(exchange=new) if is_wrapped else new

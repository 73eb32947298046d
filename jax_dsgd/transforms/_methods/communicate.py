"""What the workers compute together, in every method.

    v = exchange(u);   h <- h + c (u as it was sent - v)

The messages also carry the statistics that the optimizers share, and the terms of the dual
variable h. `send` is the exchange alone, which `quantized_all_reduce` applies to gradients.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import jax
import optax

from jax_dsgd import collectives
from jax_dsgd._internal import buffers, leaves, tags
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.transforms._base.control import control_field
from jax_dsgd.transforms._methods import drift, dual, gate, sampling, statistics
from jax_dsgd.transforms._methods.exchanges import Message
from jax_dsgd.transforms._methods.method import Method
from jax_dsgd.transforms._methods.optimizer_traits import trained_leaves
from jax_dsgd.transforms._methods.states import Working


class Sent(NamedTuple):
  """The result of `send`."""

  # The mean over the workers, or gossip's mix with the neighbors
  result: PyTree
  own: PyTree = None  # the leaves that were sent; None if no exchange ran
  rider: Any = ()  # the averaged `exchange.Rider`


def communicate(
  method: Method,
  message: Message,
  working: Working,
  sharing: statistics.Sharing,
  margins: jax.Array,
) -> tuple[PyTree, statistics.Averages, Working]:
  """Exchanges steps. Returns the result, the shared statistics, and the new state."""
  steps, traits, count = message.tree, message.traits, working.count
  active = control_field(message.extra, 'active')

  # The dual variable's numbers and the statistics ride on the exchange.
  state = method.active_dual(working) if sharing.senders > 1 else None
  ascent = state and _ascent(method, traits, count, active)
  report, terms = [], None
  if state and ascent:
    state, report, terms = ascent.propose(state, steps)
  vectors = [*report, *sharing.vectors(margins, count)]
  rider = statistics.as_rider(vectors, terms, active)
  message = message._replace(tree=buffers.stored(steps), rider=rider)
  sent, new = send(method, message, working)
  new = new._replace(memory=buffers.stored(new.memory))
  means, terms = statistics.from_rider(sent.rider, vectors, terms)
  report, means = means[: len(report)], means[len(report) :]

  # The dual variable grows by how much this worker's step differs from the result.
  if state and ascent:
    if sent.own is not None:
      state = ascent.ascend(state, sent.own, sent.result, report, terms)
    new = new._replace(dual=state)

  before = statistics.Averages(own=margins, targets=margins, norms=new.norms)
  after = sharing.averages(before, means, count)
  if active is not None:
    after = leaves.select(active, after, before)
  return sent.result, after, new


def send(
  method: Method, message: Message, working: Working
) -> tuple[Sent, Working]:
  """Exchanges the leaves that are not frozen, and measures the gain and the client drift."""
  tree, traits, axis_name = message.tree, message.traits, method.axis_name
  own = trained_leaves(tree, traits)
  if not jax.tree.leaves(own):
    return Sent(tree, rider=message.rider), working
  if tags.is_shape_only_trace.value:
    result = leaves.merge(method.exchange.stand_in(own, axis_name), tree)
    return Sent(result, rider=message.rider), working

  if working.round is None and collectives.inner_axes():
    # Without a barrier, XLA keeps sharded gradients and old moments until it samples the drift.
    own = jax.tree.map(jax.lax.optimization_barrier, own)
  sample = sampling.sample_parts(own, method.recipe)
  if working.memory or not message.can_overlap:  # As in `local_step`
    sample, own = buffers.first(sample, own, is_stored=False)
  sent = Sent(own, own, message.rider)
  if method.workers > 1:
    sent, working = _exchange(method, message, own, working)

  flat = jax.tree.leaves(traits)
  counts = {'leaves': len(flat), 'frozen': sum(x.is_frozen for x in flat)}
  with tags.tag_counts(tags.LEAVES, counts | method.count_leaves(flat)):
    measured = drift.measure_drift(
      working.drift,
      sampling.joined(sample),
      sent.result,
      method.period,
      method.recipe,
    )
  sent = sent._replace(result=leaves.merge(sent.result, tree))
  return sent, working._replace(drift=measured)


def _exchange(
  method: Method, message: Message, own: PyTree, working: Working
) -> tuple[Sent, Working]:
  """Runs the exchange on the trained leaves `own`."""
  memory, params, traits = working.memory, message.params, message.traits
  trained = message._replace(
    tree=own,
    traits=trained_leaves(traits, traits),
    params=None if params is None else leaves.pruned(params, own),
  )
  part = memory and memory._make(leaves.pruned(x, own) for x in memory)
  start = working._replace(memory=part)
  if start.residual is not None:
    start = start.with_residual(method.kept_residual(trained, start))
  with collectives.in_one_buffer(not message.can_overlap):
    received = method.exchange.run(trained, start)

  state = received.state
  working = working._replace(meter=state.bytes_sent)
  if message.signs is not None:
    working = method.measure_gain(working, message, received.header)
  owner = collectives.worker_index(method.axis_name) + 1
  working = working._replace(
    memory=leaves.merge(optax.tree.cast_like(state.memory, part), memory),
    count=state.count,
    owner=collectives.vary_like(owner, working.owner),
  )
  return Sent(received.result, received.own, state.channel), working


def _ascent(
  method: Method, traits: PyTree, count: jax.Array, active: Any
) -> dual.Ascent:
  """Returns how the dual variable moves in this exchange."""
  return dual.Ascent(
    recipe=method.recipe,
    axis_name=method.axis_name,
    traits=traits,
    step_size=method.dual_gain or method.recipe.dual_gain,
    count=count,
    turns=gate.count_turns(method.period, method.recipe),
    senders=method.senders,
    hops=method.hops,
    is_active=method.is_sending(active),
  )

"""When the messages of a step are sent, and which of them are sent together."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

import numpy as np

from jax_dsgd._internal import checks


class Message(NamedTuple):
  """A collective that a step needs, such as the mean of a layer's gradient.

  Attributes:
    kind: 'all-reduce', 'reduce-scatter' or 'all-gather'.
    nbytes: the size of the operand of one device.
    group: which devices take part, as for `Hierarchy.seconds`; None for all.
    ready: the seconds after the start of the step at which the data are
      computed.
  """

  kind: str
  nbytes: float
  group: tuple[int, ...] | None = None
  ready: float = 0.0


class SchedulePlan(NamedTuple):
  """The order of messages, and which are merged.

  Attributes:
    buckets: the numbers of the messages that are sent together, in the order in
      which they are sent. `transforms.mean_over` takes them if there is one
      message per leaf, as from `gradient_messages`.
    seconds: what the step takes.
  """

  buckets: list[list[int]]
  seconds: float


def plan_schedule(
  messages: Sequence[Message],
  seconds: Callable[[str, float, tuple[int, ...] | None], float],
  *,
  compute: float,
) -> SchedulePlan:
  """Plans which messages to merge, so that computation hides as much as possible.

      sent(bucket) = max(arrival of the bucket before, ready(last message of the bucket))
      arrival(bucket) = sent(bucket) + seconds(bucket)

  Merging saves latency, but the first data wait for the last. Messages are sent
  one after another as their data become ready. Dynamic programming finds the
  best way to merge neighbors of one kind and group.

  Args:
    messages: what the step sends.
    seconds: the price of a collective of a kind, a size and a group, such as
      `hierarchy.seconds`.
    compute: the seconds that the step computes.

  Raises:
    ValueError: no messages, or a number that is negative or not finite.

  >>> from jax_dsgd.planning import Hierarchy
  >>> slow = Hierarchy((2,), latency=1.0, bandwidth=1e9)
  >>> layers = [Message('all-reduce', 1e9, ready=ready) for ready in (1.0, 2.0, 9.0)]
  >>> plan_schedule(layers, slow.seconds, compute=9.0)
  SchedulePlan(buckets=[[0, 1], [2]], seconds=12.0)

  Reference: the scheduler between strategy and collective library of Wei, Hu,
    Liang and Cui, "Communication Optimization for Distributed Training:
    Architecture, Advances, and Opportunities", arXiv 2403.07585.
  """
  if not messages:
    raise ValueError('plan_schedule: messages must have at least one entry')
  compute = checks.number('plan_schedule: compute', compute, at_least=0)
  for i, message in enumerate(messages):
    where = f'plan_schedule: messages[{i}]'
    checks.number(f'{where}.nbytes', message.nbytes, at_least=0)
    checks.number(f'{where}.ready', message.ready, at_least=0)
  order = np.argsort([message.ready for message in messages], kind='stable')
  ordered = [messages[i] for i in order]

  # The earliest arrival of the first messages, and where their last bucket
  # begins.
  arrivals = [0.0]
  starts = []
  for end in range(1, len(ordered) + 1):
    last = ordered[end - 1]
    nbytes = 0.0
    best = (np.inf, end - 1)
    # The shortest last bucket first: it wins where longer ones are no better.
    for start in range(end - 1, -1, -1):
      first = ordered[start]
      if (first.kind, first.group) != (last.kind, last.group):
        break
      nbytes += first.nbytes
      sent = max(arrivals[start], last.ready)
      arrival = sent + seconds(last.kind, nbytes, last.group)
      if arrival < best[0]:
        best = (arrival, start)
    arrivals.append(best[0])
    starts.append(best[1])

  # Follow the buckets back from the last message.
  buckets = []
  end = len(ordered)
  while end:
    start = starts[end - 1]
    buckets.append(order[start:end].tolist())
    end = start
  return SchedulePlan(
    buckets=buckets[::-1], seconds=max(compute, float(arrivals[-1]))
  )

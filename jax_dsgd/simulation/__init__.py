"""Simulation of heterogeneous machines: how long a run takes, and who waits for whom.

A cluster (`clusters`) and a policy give a trace: the schedule of the run, in
simulated seconds. A replay of the trace computes the numbers of the run, such
as its loss.

* Clocks: `simulate_events` simulates the workers of a parameter server,
  `simulate_rounds` rounds in which workers are averaged, whose messages have
  the `message_bytes` of a transform, `simulate_tree` a tree of workers with a
  gradient code. The same seed gives the same trace.
* Policies, by what they decide:
    - who waits for whom at a parameter server: `asp`, `bsp`, `ssp`, `psp`;
    - when a round ends: `bulk`, `fastest`, `quorum`, `adaptive_fastest`,
      `elastic_norm`, `elastic_variance`;
    - who is averaged with whom: `static_groups`, `group_generator`,
      `wait_avoiding_groups`;
    - how much each worker does: `dynamic_local_updates`, `adaptive_hogbatch`,
      `dynamic_batching`, and `dynamic_tiers`, where a server trains a part of the
      model;
    - which devices take part: `availability_weighted`, with the scores
      `availability_and_freshness`, `availability_only`, `inverse_availability`
      and `at_random`.
  A new policy is a `Policy`: functions of a `View` that return a `Task`, which
  may have a `Split`, `Groups`, or a `Deadline`.
* Schedulers: `EventScheduler` and `RoundScheduler` apply a policy without a clock,
  and give each worker its `Assignment`. `actors` calls them for real workers, whose
  running work arrives `LATER`.
* Traces and their replay: `EventTrace` and `RoundTrace` save to a file;
  `replay_events` runs a parameter server in the order of a trace, as
  `replay_in_spans` does in pieces; `replay_rounds` runs
  a transform, which receives the rows of `controls`.
"""

from jax_dsgd.simulation._clocks.events import simulate_events
from jax_dsgd.simulation._clocks.rounds import simulate_rounds
from jax_dsgd.simulation._clocks.tree import TreeTrace, simulate_tree
from jax_dsgd.simulation._messages import message_bytes
from jax_dsgd.simulation._policies.amounts import (
  adaptive_hogbatch,
  dynamic_batching,
  dynamic_local_updates,
)
from jax_dsgd.simulation._policies.arrivals import (
  adaptive_fastest,
  bulk,
  elastic_norm,
  elastic_variance,
  fastest,
  quorum,
)
from jax_dsgd.simulation._policies.barriers import asp, bsp, psp, ssp
from jax_dsgd.simulation._policies.groups import (
  group_generator,
  static_groups,
  wait_avoiding_groups,
)
from jax_dsgd.simulation._policies.policy import (
  LATER,
  Assignment,
  Deadline,
  Groups,
  Policy,
  Split,
  Task,
  View,
)
from jax_dsgd.simulation._policies.selection import (
  at_random,
  availability_and_freshness,
  availability_only,
  availability_weighted,
  inverse_availability,
)
from jax_dsgd.simulation._policies.tiers import dynamic_tiers
from jax_dsgd.simulation._replay import (
  Replayed,
  batch_sizes,
  controls,
  replay_events,
  replay_in_spans,
  replay_rounds,
)
from jax_dsgd.simulation._schedulers.arrivals import RoundScheduler
from jax_dsgd.simulation._schedulers.events import EventScheduler
from jax_dsgd.simulation._traces.event_trace import EventTrace
from jax_dsgd.simulation._traces.round_trace import RoundTrace

__all__ = (
  'LATER',
  'Assignment',
  'Deadline',
  'EventScheduler',
  'EventTrace',
  'Groups',
  'Policy',
  'Replayed',
  'RoundScheduler',
  'RoundTrace',
  'Split',
  'Task',
  'TreeTrace',
  'View',
  'adaptive_fastest',
  'adaptive_hogbatch',
  'asp',
  'at_random',
  'availability_and_freshness',
  'availability_only',
  'availability_weighted',
  'batch_sizes',
  'bsp',
  'bulk',
  'controls',
  'dynamic_batching',
  'dynamic_local_updates',
  'dynamic_tiers',
  'elastic_norm',
  'elastic_variance',
  'fastest',
  'group_generator',
  'inverse_availability',
  'message_bytes',
  'psp',
  'quorum',
  'replay_events',
  'replay_in_spans',
  'replay_rounds',
  'simulate_events',
  'simulate_rounds',
  'simulate_tree',
  'ssp',
  'static_groups',
  'wait_avoiding_groups',
)

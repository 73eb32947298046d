"""The clock of a parameter server: a queue of simulated pushes."""

from __future__ import annotations

import heapq
import math
from collections.abc import Iterable

import numpy as np

from jax_dsgd import clusters
from jax_dsgd._internal import checks
from jax_dsgd.simulation._policies.policy import (
  Policy,
  check_horizon,
  check_plays,
  check_seconds,
)
from jax_dsgd.simulation._schedulers.events import EventScheduler
from jax_dsgd.simulation._traces.event_trace import EventTrace


def simulate_events(
  cluster: clusters.Cluster,
  policy: Policy,
  *,
  events: int | None = None,
  until: float | None = None,
  seed: int = 0,
  up_bytes: float = 0.0,
  down_bytes: float = 0.0,
  batch: int = 1,
) -> EventTrace:
  """Simulates the workers of a parameter server, each at its own speed.

  Every worker pulls at time 0. It computes the task of `policy.amount` and
  pushes the result. It pulls again when `policy.resumes` names it: at once, or
  after a push of another worker. Simultaneous pushes are applied in the order
  of workers. The availability of the cluster is not used; it is for rounds.

  Args:
    cluster: its laws give compute times, and its server links give message
      times.
    policy: who waits for whom, such as `asp()`.
    events: the number of events, including the first pulls. Give either this or
      `until`.
    until: the simulated seconds at which the simulation ends.
    seed: the seed of machines and policy. The machines are the same under every
      policy.
    up_bytes: bytes per push.
    down_bytes: bytes per pull.
    batch: examples of a nominal batch, the unit in which laws count work.

  Returns:
    The trace of the events.

  Raises:
    ValueError: an impossible argument, an impossible decision of the policy, or
      a deadlock.

  >>> trace = simulate_events(clusters.with_stragglers(2, fraction=0.5), Policy('free'), until=10)
  >>> trace
  EventTrace(events=14, workers=2, seconds=10)
  >>> np.bincount(trace.worker[trace.pushes]).tolist()  # the second worker is five times slower
  [10, 2]
  """
  clusters.require_cluster('simulate_events', cluster)
  check_plays(policy, 'events')
  max_events, end = check_horizon('events', events, until)
  up_bytes = checks.number('simulate_events: up_bytes', up_bytes, at_least=0)
  down_bytes = checks.number(
    'simulate_events: down_bytes', down_bytes, at_least=0
  )
  batch = checks.integer('simulate_events: batch', batch)
  seed = checks.integer('simulate_events: seed', seed, at_least=0)

  scheduler = EventScheduler(cluster, policy, seed=seed, batch=batch)
  samplers = cluster.samplers(np.random.SeedSequence(seed).spawn(1)[0])
  push_seconds = _message_seconds(cluster, up_bytes)
  pull_seconds = _message_seconds(cluster, down_bytes)
  queue = [(math.inf, -1, 0.0)]  # a heap of (arrival, worker, compute time)

  def begin(workers: Iterable[int], now: float) -> None:
    for worker in workers:
      task = scheduler.begin(worker, now)
      start = now + pull_seconds[worker]
      seconds = samplers[worker](start, task.steps * task.examples / batch)
      check_seconds(policy.name, worker, start, seconds)
      arrival = start + seconds + push_seconds[worker]
      scheduler.expect(worker, start, arrival)
      heapq.heappush(queue, (arrival, worker, seconds))

  begin(range(cluster.size), 0.0)
  while len(scheduler) < max_events:
    scheduler.require_progress()
    now = min(queue[0][0], scheduler.deadline)
    if now > end:
      break
    if now < queue[0][0]:
      begin(scheduler.expire(now), now)
    else:
      _, worker, seconds = heapq.heappop(queue)
      begin(scheduler.arrive(worker, now, seconds), now)
  return scheduler.trace(events)


def _message_seconds(cluster: clusters.Cluster, nbytes: float) -> list[float]:
  """Returns the seconds of a message between each worker and the server; 0 without bytes."""
  return [
    cluster.server_seconds(w, nbytes) if nbytes else 0.0
    for w in range(cluster.size)
  ]

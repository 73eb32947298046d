"""The clock of rounds: chosen workers compute, and are averaged in the groups of the policy."""

from __future__ import annotations

from collections.abc import Callable

import numpy as np

from jax_dsgd import clusters
from jax_dsgd._internal import checks
from jax_dsgd.simulation._policies.policy import (
  Policy,
  check_horizon,
  check_plays,
  check_seconds,
)
from jax_dsgd.simulation._schedulers.rounds import (
  Rounds,
  as_trace,
  available_workers,
)
from jax_dsgd.simulation._traces.round_trace import RoundTrace


def simulate_rounds(
  cluster: clusters.Cluster,
  policy: Policy,
  *,
  rounds: int | None = None,
  until: float | None = None,
  seed: int = 0,
  message_bytes: float = 0.0,
  batch: int = 1,
) -> RoundTrace:
  """Simulates rounds. Each worker has its own clock and begins once it is free and chosen.

  In each round, the workers that are chosen, idle and up begin the task of
  `policy.amount`. Then `policy.group` decides who is averaged, when, and whose
  work continues in the next round or is canceled. The round ends when all
  averaged workers are free again. Workers that neither compute nor are averaged
  wait for its end.

  Args:
    cluster: its laws give compute times, its links give message times, and its
      availability says who may begin in which round.
    policy: who is chosen and who is averaged, such as `bulk()`.
    rounds: the number of rounds. Give either this or `until`.
    until: the simulated seconds at which the simulation ends; later rounds are
      dropped.
    seed: the seed of machines, availability and policy. The first two are the
      same under every policy.
    message_bytes: bytes per message, as the function `message_bytes` counts
      them for a transform. With a central policy each task costs one message
      from the server and one to it; otherwise each group pays for a ring
      all-reduce.
    batch: examples of a nominal batch, the unit in which laws count work.

  Returns:
    The trace of the rounds.

  Raises:
    ValueError: an impossible argument, an impossible decision of the policy, or
      a deadlock.

  >>> simulate_rounds(clusters.with_stragglers(4, fraction=0.25), Policy('all'), rounds=2).seconds
  array([ 5., 10.])
  """
  clusters.require_cluster('simulate_rounds', cluster)
  check_plays(policy, 'rounds')
  max_rounds, end = check_horizon('rounds', rounds, until)
  message_bytes = checks.number(
    'simulate_rounds: message_bytes', message_bytes, at_least=0
  )
  batch = checks.integer('simulate_rounds: batch', batch)
  seed = checks.integer('simulate_rounds: seed', seed, at_least=0)

  run = Rounds(
    cluster, policy, seed=seed, batch=batch, message_bytes=message_bytes
  )
  samplers = cluster.samplers(np.random.SeedSequence(seed).spawn(1)[0])
  availability = available_workers(cluster, seed)
  rows = []
  while len(rows) < max_rounds:
    up = next(availability)
    for worker in np.flatnonzero(run.open(up)).tolist():
      _begin(run, worker, samplers[worker])
    _, row = run.decide(up)
    if row['seconds'] > end:
      break
    rows.append(row)
  return as_trace(rows, cluster.size)


def _begin(
  run: Rounds, worker: int, sampler: Callable[[float, float], float]
) -> None:
  """Lets a worker begin. Its arrival is known at once, so the policy is asked once per round."""
  task = run.begin(worker)
  split = task.split
  start = run.free[worker] + run.message_seconds[worker]
  batches = task.steps * task.examples / run.view.batch
  seconds = sampler(float(start), split.work * batches)
  check_seconds(run.policy.name, worker, start, seconds)

  # A server that trains a part of the model does so at the same time.
  busy = max(seconds, split.server_seconds * batches)
  if split.nbytes:
    busy += run.view.cluster.server_seconds(worker, split.nbytes) * batches
  run.expect(
    task,
    start=start,
    arrival=start + busy + run.message_seconds[worker],
    seconds=seconds,
    step_seconds=busy / task.steps,
  )

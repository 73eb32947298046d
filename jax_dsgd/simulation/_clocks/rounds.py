"""The clock of rounds: chosen workers compute, and are averaged in the groups of the policy."""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from typing import Any

import numpy as np

from jax_dsgd import checks, clusters, costs
from jax_dsgd.simulation._policies.policy import (
  Groups,
  Policy,
  Split,
  View,
  check_horizon,
  check_plays,
  check_seconds,
  check_task,
  new_progress,
)
from jax_dsgd.simulation._traces.round_trace import RoundTrace, members_of

# Rounds in which nothing may happen while workers come and go
_MOST_IDLE_ROUNDS = 10_000
_WHOLE_MODEL = Split(tier=0, work=1.0, server_seconds=0.0, nbytes=0.0)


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

  run = _Run(
    cluster, policy, seed=seed, batch=batch, message_bytes=message_bytes
  )
  rows = []
  while len(rows) < max_rounds:
    row = run.simulate_round()
    if row['seconds'] > end:
      break
    rows.append(row)

  columns = {}
  for name in RoundTrace.dtypes:
    shape = (len(rows),) if name == 'seconds' else (len(rows), cluster.size)
    columns[name] = np.array([row[name] for row in rows]).reshape(shape)
  return RoundTrace(**columns)


def _available_workers(
  cluster: clusters.Cluster, rng: np.random.Generator
) -> Iterator[np.ndarray]:
  """Returns who is up in each round, without end: [W] bool."""
  if cluster.availability is None:
    return itertools.repeat(np.ones(cluster.size, bool))
  return cluster.availability.rows(rng, cluster.size)


class _Run:
  """The state of one simulation. Its arrays have one entry per worker."""

  def __init__(
    self,
    cluster: clusters.Cluster,
    policy: Policy,
    *,
    seed: int,
    batch: int,
    message_bytes: float,
  ):
    machines, decisions, chains = np.random.SeedSequence(seed).spawn(3)
    workers = cluster.size
    self.policy = policy
    self.progress = new_progress(workers)
    self.view = View(
      cluster, batch, np.random.default_rng(decisions), self.progress
    )
    self.view.memory = policy.memory(self.view)
    self.samplers = cluster.samplers(machines)
    self.availability = _available_workers(
      cluster, np.random.default_rng(chains)
    )

    # What messages cost: one to and from the server per task, or a ring
    # all-reduce per group.
    self.ring_bytes = 0.0 if policy.central else message_bytes
    self.message_seconds = np.zeros(workers)
    if policy.central and message_bytes:
      self.message_seconds[:] = [
        cluster.server_seconds(w, message_bytes) for w in range(workers)
      ]

    # When each worker is free, or was when its work began
    self.free = np.zeros(workers)
    self.idle_rounds = 0
    # The current work.
    self.examples = np.zeros(workers, int)
    self.tiers = np.zeros(workers, int)
    self.batches = np.zeros(workers)  # work in nominal batches
    self.compute_seconds = np.zeros(workers)
    self.first_round = np.zeros(workers, int)

  def simulate_round(self) -> dict[str, Any]:
    """Returns the next row of the trace."""
    # Chosen workers that are idle and up begin.
    view = self.view
    up = next(self.availability)
    begins = self.chosen() & up & ~np.isfinite(view.arrivals)
    for worker in np.flatnonzero(begins).tolist():
      self.begin(worker)
    self.progress.up[:] = up

    # The policy forms groups, and these are averaged.
    working = np.isfinite(view.arrivals)
    if working.any():
      groups = self.checked(self.policy.group(view), working)
    else:
      groups = Groups(
        group=np.full(view.workers, -1), ends=np.full(view.workers, np.inf)
      )
    row = self.synchronize(groups, working)

    # After an idle round, only a worker that is down now can change anything.
    self.idle_rounds = (
      0 if np.isfinite(row['started']).any() else self.idle_rounds + 1
    )
    if self.idle_rounds > (0 if up.all() else _MOST_IDLE_ROUNDS):
      waiting = ', '.join(map(str, np.flatnonzero(working)[:8])) or 'nobody'
      raise ValueError(
        f'{self.policy.name}: deadlock at {view.time:g} s in round {view.round}, no group is '
        f'complete; workers that wait for others: {waiting}'
      )
    view.round += 1
    return row

  def chosen(self) -> np.ndarray:
    """Returns who is chosen by the policy: [W] bool."""
    chosen = np.asarray(self.policy.choose(self.view))
    if chosen.shape != (self.view.workers,) or chosen.dtype != bool:
      raise ValueError(
        f'{self.policy.name}: choose must return bool [{self.view.workers}], got {chosen.dtype} '
        f'{list(chosen.shape)}'
      )
    return chosen

  def begin(self, worker: int) -> None:
    """Lets a worker begin its next task."""
    name = self.policy.name
    task = self.policy.amount(self.view, worker)
    steps, examples, _ = check_task(name, self.view, worker, task)
    start = self.free[worker] + self.message_seconds[worker]
    batches = steps * examples / self.view.batch
    split = task.split or _WHOLE_MODEL
    seconds = self.samplers[worker](float(start), split.work * batches)
    check_seconds(name, worker, start, seconds)

    # A server that trains a part of the model does so at the same time.
    busy = max(seconds, split.server_seconds * batches)
    if split.nbytes:
      message = self.view.cluster.server_seconds(worker, split.nbytes)
      busy += message * batches

    self.examples[worker] = examples
    self.tiers[worker] = split.tier
    self.batches[worker] = split.work * batches
    self.compute_seconds[worker] = seconds
    self.first_round[worker] = self.view.round
    self.progress.steps[worker] = steps
    self.progress.step_seconds[worker] = busy / steps
    self.progress.started[worker] = start
    self.progress.arrivals[worker] = start + busy + self.message_seconds[worker]

  def checked(self, groups: Groups, working: np.ndarray) -> Groups:
    """Returns groups whose members all compute, and are averaged after they have arrived."""
    name = self.policy.name
    group = np.asarray(groups.group)
    ends = np.asarray(groups.ends, float)
    wrong = group >= self.view.workers
    checks.entries(
      f'{name}: group', group, wrong, f'be below {self.view.workers}'
    )
    wrong = (group >= 0) & ~working
    checks.entries(
      f'{name}: group', group, wrong, 'be -1 for a worker without work'
    )
    view = self.view
    steps = view.steps if groups.steps is None else np.asarray(groups.steps)
    wrong = (group >= 0) & ((steps < 1) | (steps > view.steps))
    checks.entries(
      f'{name}: steps', steps, wrong, 'be from 1 to the steps of the task'
    )
    in_time = (ends >= view.arrivals_after(steps)) & (ends < np.inf)
    wrong = (group >= 0) & ~in_time | np.isnan(ends)
    checks.entries(
      f'{name}: ends', ends, wrong, 'be finite and not before the arrival'
    )
    return groups._replace(group=group, ends=ends)

  def synchronize(self, groups: Groups, working: np.ndarray) -> dict[str, Any]:
    """Averages the groups, frees their members, and returns the row of the trace."""
    view = self.view
    progress = self.progress
    active = groups.group >= 0

    # Members are free after the all-reduce of their group, others once their
    # work is canceled.
    ended = working & np.isfinite(groups.ends)
    free = np.where(ended, groups.ends, self.free)
    if self.ring_bytes:
      for members in members_of(groups.group):
        free[members] += ring_seconds(view.cluster, members, self.ring_bytes)

    # A contribution counts by its share of the examples of its group.
    steps_done = view.steps if groups.steps is None else groups.steps
    steps = np.where(active, steps_done, 0)
    examples = np.where(active, self.examples, 0)
    totals = np.bincount(
      groups.group[active], weights=examples[active], minlength=1
    )
    group_total = np.where(active, totals[np.where(active, groups.group, 0)], 1)

    staleness = (
      view.round - self.first_round
      if groups.staleness is None
      else groups.staleness
    )
    arrivals = view.arrivals_after(steps_done)
    finished = np.minimum(arrivals - self.message_seconds, groups.ends)
    view.time = max(view.time, free[active].max(initial=0.0))
    row = {
      'seconds': view.time,
      'active': active,
      'steps': steps,
      'examples': examples,
      'weight': np.where(active, examples / group_total, 0.0),
      'staleness': np.where(active, staleness, 0),
      'group': np.where(active, groups.group, -1),
      'started': np.where(ended, view.started, np.nan),
      'finished': np.where(ended, np.maximum(view.started, finished), np.nan),
      'tier': np.where(active, self.tiers, 0),
    }

    # Record what was delivered, which may be a part of the task. Workers without
    # work wait for the end of the round.
    part = steps[active] / view.steps[active]
    compute_seconds = part * self.compute_seconds[active]
    batches = part * self.batches[active]
    progress.counts[active] += 1
    progress.seconds[active] = compute_seconds
    progress.last_pace[active] = compute_seconds / batches
    progress.busy[active] += compute_seconds
    progress.batches[active] += batches
    progress.arrivals[ended] = np.inf
    self.free = np.where(working, free, np.maximum(free, view.time))
    return row


def ring_seconds(
  cluster: clusters.Cluster, members: np.ndarray, nbytes: float
) -> float:
  """Returns the seconds of a ring all-reduce between members, each of which sends to the next."""
  links = (members, np.roll(members, -1))
  return costs.ring_seconds(
    'all-reduce',
    nbytes,
    members.size,
    latency=cluster.latency[links],
    bandwidth=cluster.bandwidth[links],
  )

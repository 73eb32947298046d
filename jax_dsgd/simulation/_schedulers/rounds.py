"""The progress of workers through rounds: who begins, and who is averaged."""

from __future__ import annotations

import copy
import itertools
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import numpy as np

from jax_dsgd import clusters
from jax_dsgd._internal import checks, costs
from jax_dsgd.simulation._policies.policy import (
  Assignment,
  Groups,
  Policy,
  View,
  assign,
  new_progress,
)
from jax_dsgd.simulation._traces.round_trace import RoundTrace, members_of

# Rounds in which nothing may happen while workers come and go
_MOST_IDLE_ROUNDS = 10_000


def available_workers(
  cluster: clusters.Cluster, seed: int
) -> Iterator[np.ndarray]:
  """Returns who is up in each round, without end: [W] bool."""
  if cluster.availability is None:
    return itertools.repeat(np.ones(cluster.size, bool))
  chains = np.random.SeedSequence(seed).spawn(3)[2]
  return cluster.availability.rows(np.random.default_rng(chains), cluster.size)


class Rounds:
  """Applies a policy to one round after the other. Its arrays have one entry per worker.

  A round is `open`, then `begin` and `expect` for each worker, then `decide`.
  """

  def __init__(
    self,
    cluster: clusters.Cluster,
    policy: Policy,
    *,
    seed: int,
    batch: int,
    message_bytes: float = 0.0,
  ):
    _, decisions = np.random.SeedSequence(seed).spawn(2)
    workers = cluster.size
    self.policy = policy
    self.progress = new_progress(workers)
    self.view = View(
      cluster, batch, np.random.default_rng(decisions), self.progress
    )
    self.view.memory = policy.memory(self.view)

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
    self.tasks: dict[int, Assignment] = {}
    self.examples = np.zeros(workers, int)
    self.tiers = np.zeros(workers, int)
    self.batches = np.zeros(workers)  # work in nominal batches
    self.compute_seconds = np.zeros(workers)
    self.first_round = np.zeros(workers, int)

  def open(self, up: np.ndarray) -> np.ndarray:
    """Returns who begins in the next round: chosen workers that are idle and up."""
    chosen = np.asarray(self.policy.choose(self.view))
    if chosen.shape != (self.view.workers,) or chosen.dtype != bool:
      raise ValueError(
        f'{self.policy.name}: choose must return bool [{self.view.workers}], got {chosen.dtype} '
        f'{list(chosen.shape)}'
      )
    return chosen & up & ~np.isfinite(self.view.arrivals)

  def decide(self, up: np.ndarray) -> tuple[Groups, dict[str, Any]]:
    """Ends the round; returns its groups and its row of the trace."""
    view = self.view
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
    return groups, row

  def saved(self) -> Callable[[], None]:
    """Returns a function that rolls the progress and the policy back to now, once."""
    view = self.view
    own = [x for x in vars(self).values() if isinstance(x, np.ndarray)]
    arrays = [(x, x.copy()) for x in (*self.progress, *own)]
    shared = {id(x): x for x in (view, view.rng, view.cluster)}
    memory = copy.deepcopy(view.memory, shared)
    of_view = {'memory': memory, 'time': view.time, 'round': view.round}
    fields = {**vars(self), 'tasks': dict(self.tasks)}
    random_state = view.rng.bit_generator.state

    def roll_back() -> None:
      for array, values in arrays:
        array[:] = values
      vars(view).update(of_view)
      vars(self).update(fields)
      view.rng.bit_generator.state = random_state

    return roll_back

  def begin(self, worker: int) -> Assignment:
    """Returns the next task of a worker."""
    return assign(self.policy, self.view, worker)

  def expect(
    self,
    task: Assignment,
    *,
    start: float,
    arrival: float,
    seconds: float,
    step_seconds: float = 0.0,
  ) -> None:
    """Notes what is known of a task: when it starts and arrives, and its compute time."""
    worker = task.worker
    batches = task.steps * task.examples / self.view.batch
    self.tasks[worker] = task
    self.examples[worker] = task.examples
    self.tiers[worker] = task.split.tier
    self.batches[worker] = task.split.work * batches
    self.compute_seconds[worker] = seconds
    self.first_round[worker] = task.round
    self.progress.steps[worker] = task.steps
    self.progress.step_seconds[worker] = step_seconds
    self.progress.started[worker] = start
    self.progress.arrivals[worker] = arrival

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


def as_trace(rows: Sequence[dict[str, Any]], workers: int) -> RoundTrace:
  """Returns the trace of some rows."""
  columns = {}
  for name in RoundTrace.dtypes:
    shape = (len(rows),) if name == 'seconds' else (len(rows), workers)
    columns[name] = np.array([row[name] for row in rows]).reshape(shape)
  return RoundTrace(**columns)

"""Policies of a parameter server that decide who waits for whom."""

from __future__ import annotations

import heapq
import math
from collections.abc import Iterator

import numpy as np

from jax_dsgd._internal import checks
from jax_dsgd.simulation._policies.policy import Policy, View


def asp() -> Policy:
  """Asynchronous parallel: no worker waits.

  Returns:
    A policy for `simulate_events`.

  >>> from jax_dsgd import clusters, simulation
  >>> trace = simulation.simulate_events(clusters.uniform(4), asp(), until=10)
  >>> trace.staleness[-4:].tolist()  # updates by the other three workers since the pull
  [3, 3, 3, 3]
  """
  return Policy('asp', plays='events')


def bsp() -> Policy:
  """Bulk-synchronous parallel: no worker begins a step before all have pushed the previous one.

  Returns:
    A policy for `simulate_events`.

  >>> from jax_dsgd import clusters, simulation
  >>> cluster = clusters.with_stragglers(4, fraction=0.25)
  >>> trace = simulation.simulate_events(cluster, bsp(), until=10)
  >>> np.bincount(trace.worker[trace.pushes]).tolist()  # all are as slow as the last worker
  [2, 2, 2, 2]
  """
  return ssp(0)._replace(name='bsp')


def ssp(slack: int) -> Policy:
  """Stale-synchronous parallel: a worker waits if it is over `slack` steps ahead of the slowest.

  Args:
    slack: the number of steps, >= 0; 0 is BSP.

  Returns:
    A policy for `simulate_events`.

  >>> from jax_dsgd import clusters, simulation
  >>> cluster = clusters.with_stragglers(4, fraction=0.25)
  >>> trace = simulation.simulate_events(cluster, ssp(3), until=10)
  >>> np.bincount(trace.worker[trace.pushes]).tolist()
  [5, 5, 5, 2]

  Reference: Ho et al., More effective distributed ML via a stale synchronous
  parallel parameter server, NeurIPS 2013.
  """
  slack = checks.integer('ssp: slack', slack, at_least=0)

  def memory(view: View) -> _SampledBarrier:
    return _SampledBarrier(view.rng, view.workers, view.workers - 1, slack)

  return Policy(
    f'ssp({slack})', resumes=_pass_barrier, memory=memory, plays='events'
  )


def psp(sample: int, slack: int = 0) -> Policy:
  """Probabilistic synchronous parallel: a worker waits only for a random sample of the others.

  It waits if any sampled worker is more than `slack` steps behind it. It draws
  a new sample, without replacement, at every push of any worker. `sample = 0`
  is ASP; `sample = W - 1` is BSP, or SSP with this slack.

  If workers drew at times of their own instead, they would pass sooner in runs
  where nearly all wait, so that large samples would synchronize less than here.

  Args:
    sample: the number of other workers in a sample, from 0 to W - 1.
    slack: the number of steps, >= 0.

  Returns:
    A policy for `simulate_events`.

  >>> from jax_dsgd import clusters, simulation
  >>> cluster = clusters.with_stragglers(40)  # four of them are slow
  >>> policies = [asp(), psp(1), psp(8), bsp()]
  >>> traces = [simulation.simulate_events(cluster, policy, until=100) for policy in policies]
  >>> pushes = [int(trace.pushes.sum()) for trace in traces]
  >>> pushes == sorted(pushes, reverse=True), pushes[0], pushes[-1]
  (True, 3680, 800)

  Reference: Wang, Catterall, Mortier, Probabilistic synchronous parallel, 2017,
    arXiv 1709.07772.
  """
  sample = checks.integer('psp: sample', sample, at_least=0)
  slack = checks.integer('psp: slack', slack, at_least=0)

  def memory(view: View) -> _SampledBarrier:
    checks.integer('psp: sample', sample, at_least=0, at_most=view.workers - 1)
    return _SampledBarrier(view.rng, view.workers, sample, slack)

  return Policy(
    f'psp({sample}, {slack})',
    resumes=_pass_barrier,
    memory=memory,
    plays='events',
  )


def _pass_barrier(view: View, worker: int) -> list[int]:
  return view.memory.push(worker, view.counts.item(worker))


class _SampledBarrier:
  """Samples for every waiting worker at every push, without drawing them one by one.

  Let b of the n other workers be too far behind. A sample of s of them contains
  none of the b with probability p = C(n - b, s) / C(n, s); then the waiting
  worker passes. So the number of pushes that it waits is geometric. We draw it
  as an exponential variable E instead: the worker passes at the first push at
  which its hazard, the sum of -log(1 - p) over pushes, reaches E.

  Workers with equal steps have equal b, so they share one sum (`_Level`). A
  push changes b for one number of steps only. For all others the next push at
  which a worker passes stays as scheduled.
  """

  def __init__(
    self, rng: np.random.Generator, workers: int, sample: int, slack: int
  ):
    self.workers = workers
    self.slack = slack
    self.pushes = 0
    self.hazards = _hazards(workers - 1, sample)
    self.exponentials = _exponentials(rng)
    # Entry c: workers with fewer than c steps; all workers beyond the end
    self.fewer_steps = [0]
    self.levels: dict[int, _Level] = {}  # by number of steps
    # a heap of (push, steps); may be out of date
    self.schedule: list[tuple[float, int]] = []

  def push(self, worker: int, steps: int) -> list[int]:
    """Returns who passes now that `worker` has pushed its step number `steps`."""
    self.pushes += 1
    if steps == len(self.fewer_steps):
      self.fewer_steps.append(self.workers)
    self.fewer_steps[steps] -= 1

    # One worker less is behind those with `steps + slack` steps.
    level = self.levels.get(steps + self.slack)
    if level is not None:
      level.advance(self.pushes - 1)
      level.hazard = self._hazard(steps + self.slack)
      self._reschedule(steps + self.slack)

    passing = [worker] if self._passes_at_once(worker, steps) else []
    return passing + self._release()

  def _hazard(self, steps: int) -> float:
    """Returns the hazard per push of a worker with this number of steps."""
    return self.hazards[self.fewer_steps[max(steps - self.slack, 0)]]

  def _passes_at_once(self, worker: int, steps: int) -> bool:
    """Draws the first sample of a worker. If it does not pass, it joins those that wait."""
    hazard = self._hazard(steps)
    if hazard == math.inf:
      return True
    remaining = next(self.exponentials) - hazard
    if remaining <= 0:
      return True
    level = self.levels.setdefault(steps, _Level(hazard, self.pushes))
    heapq.heappush(
      level.waiting, (level.total_at(self.pushes) + remaining, worker)
    )
    if level.waiting[0][1] == worker:
      self._reschedule(steps)
    return False

  def _reschedule(self, steps: int) -> None:
    """Schedules the push at which the next worker of a level passes."""
    level = self.levels[steps]
    push = level.next_push()
    if push != level.next_scheduled and push < math.inf:
      heapq.heappush(self.schedule, (push, steps))
    level.next_scheduled = push

  def _release(self) -> list[int]:
    """Returns the workers that have waited and pass at this push."""
    passing = []
    while self.schedule and self.schedule[0][0] <= self.pushes:
      push, steps = heapq.heappop(self.schedule)
      level = self.levels.get(steps)
      if level is None or level.next_scheduled != push:
        continue  # out of date
      while level.waiting and level.next_push() <= self.pushes:
        passing.append(heapq.heappop(level.waiting)[1])
      if level.waiting:
        self._reschedule(steps)
      else:
        del self.levels[steps]
    return sorted(passing)


class _Level:
  """The waiting workers with one number of steps, and the sum of their hazard."""

  def __init__(self, hazard: float, push: int):
    self.hazard = hazard  # per push
    self.total = 0.0  # up to `last_push`
    self.last_push = push
    self.next_scheduled = math.inf
    # a heap of (total at which it passes, worker)
    self.waiting: list[tuple[float, int]] = []

  def total_at(self, push: int) -> float:
    """Returns the total hazard at a push, if the hazard per push has not changed."""
    # The hazard may be infinite, and must not be multiplied by 0
    if push == self.last_push:
      return self.total
    return self.total + self.hazard * (push - self.last_push)

  def advance(self, push: int) -> None:
    """Adds the hazard up to a push."""
    if push > self.last_push:
      self.total = self.total_at(push)
      self.last_push = push

  def next_push(self) -> float:
    """Returns the push at which the first of the workers passes."""
    if self.hazard == 0:
      return math.inf
    remaining = self.waiting[0][0] - self.total
    return self.last_push + max(1, math.ceil(remaining / self.hazard))


def _hazards(others: int, sample: int) -> list[float]:
  """Returns -log(1 - p) for b = 0, ..., others, where p is the chance to sample none of b workers.

  >>> [round(hazard, 2) for hazard in _hazards(3, 1)]  # p = 1, 2/3, 1/3, 0
  [inf, 1.1, 0.41, 0.0]
  """
  hazards = []
  chance = 1.0
  for behind in range(others + 1):
    hazards.append(-math.log1p(-chance) if chance < 1 else math.inf)
    left = others - behind
    chance = chance * max(left - sample, 0) / left if left else 0.0
  return hazards


def _exponentials(rng: np.random.Generator) -> Iterator[float]:
  """Yields exponential variables of mean 1, drawn in blocks for speed."""
  while True:
    yield from rng.standard_exponential(1024).tolist()

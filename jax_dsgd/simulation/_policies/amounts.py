"""Policies that decide how much each worker does, so that slow workers do not delay fast ones."""

from __future__ import annotations

import dataclasses

import numpy as np
from numpy import typing as npt

from jax_dsgd._internal import checks
from jax_dsgd.simulation._policies.policy import (
  LATER,
  Deadline,
  Policy,
  Task,
  View,
)


@dataclasses.dataclass
class _Schedule:
  """What `dynamic_local_updates` remembers."""

  visits: np.ndarray  # [W], tasks begun on each data shard
  # Who pushed in the grace period
  waiting: list[int] = dataclasses.field(default_factory=list)
  grace_start: float = 0.0
  grace_end: float = -1.0


def dynamic_local_updates(
  steps: int, *, least: int = 5, grace: float = 0.0, pinned: bool = False
) -> Policy:
  """Asynchronous local SGD in which slow workers do fewer steps per push.

  Worker w does `max(int(steps * min_j s_j / s_w), least)` steps, where s is the
  measured time per step. Each task reads the data shard with the fewest visits,
  at random among ties.

  Args:
    steps: the steps of the fastest worker, >= 1.
    least: the fewest steps of any worker, >= 1.
    grace: seconds after a push in which the server waits for further pushes,
      before any of these workers continues.
    pinned: whether each worker keeps its own shard. This biases the result
      towards the data of fast workers; it is a baseline for comparisons.

  Returns:
    A policy for `simulate_events`.

  >>> from jax_dsgd import clusters, simulation
  >>> cluster = clusters.with_stragglers(2, fraction=0.5, factor=4)
  >>> trace = simulation.simulate_events(cluster, dynamic_local_updates(20), until=100)
  >>> [trace.steps[trace.pushes & (trace.worker == worker)][-1].item() for worker in (0, 1)]
  [20, 5]

  Reference: Liu et al., Asynchronous Local-SGD training for language modeling,
  2024, arXiv 2401.09135 (DyLU, shard sampling and grace period as in its public
  toy code).
  """
  steps = checks.integer('dynamic_local_updates: steps', steps)
  least = checks.integer('dynamic_local_updates: least', least)
  grace = checks.number('dynamic_local_updates: grace', grace, at_least=0)

  def resumes(view: View, worker: int) -> list[int] | Deadline:
    schedule = view.memory
    # The first push after a grace period starts the next one.
    if view.time > schedule.grace_end:
      schedule.grace_start = view.time
      schedule.grace_end = view.time + grace
      schedule.waiting.clear()  # These continued at the deadline.
    schedule.waiting.append(worker)

    # Wait for tasks that began before this period and arrive in it. A real
    # server learns this only at the end of the period.
    is_awaited = view.started <= schedule.grace_start
    is_awaited[schedule.waiting] = False
    arrivals = view.arrivals[is_awaited]
    if (arrivals == LATER).any():
      return Deadline(schedule.grace_end)
    if (arrivals <= schedule.grace_end).any():
      return []
    earlier = sorted(schedule.waiting[:-1])
    schedule.waiting.clear()
    schedule.grace_end = -np.inf  # The period ends early.
    return [worker, *earlier]

  def amount(view: View, worker: int) -> Task:
    pace = view.pace
    # The measured pace is rounded: without 1e-9, 50 times 1 could become 49.
    own_steps = max(int(steps * pace.min() / pace[worker] + 1e-9), least)
    if pinned:
      return Task(own_steps)
    visits = view.memory.visits
    shard = int(view.rng.choice(np.flatnonzero(visits == visits.min())))
    visits[shard] += 1
    return Task(own_steps, shard=shard)

  def memory(view: View) -> _Schedule:
    return _Schedule(visits=np.zeros(view.workers, int))

  policy = Policy(
    f'dynamic_local_updates({steps})',
    amount=amount,
    memory=memory,
    plays='events',
  )
  return policy._replace(resumes=resumes) if grace else policy


def adaptive_hogbatch(
  batches: npt.ArrayLike,
  *,
  least: npt.ArrayLike,
  most: npt.ArrayLike,
  alpha: float = 2.0,
) -> Policy:
  """Asynchronous SGD that adapts batch sizes until all workers push equally often.

  A worker with fewer pushes than every other divides its batch size by alpha. A
  worker with more pushes than every other multiplies it by alpha. Both stay
  within bounds.

  Args:
    batches: [W] int, the initial batch sizes.
    least: [W] int, the smallest batch sizes, >= 1.
    most: [W] int, the largest batch sizes.
    alpha: the factor, >= 1. With 1 batch sizes do not change, which is static
      Hogbatch.

  Returns:
    A policy for `simulate_events`.

  >>> from jax_dsgd import clusters, simulation
  >>> cluster = clusters.with_stragglers(2, fraction=0.5, factor=4)
  >>> policy = adaptive_hogbatch([16, 16], least=[4, 4], most=[16, 16])
  >>> trace = simulation.simulate_events(cluster, policy, until=100, batch=16)
  >>> [trace.examples[trace.pushes & (trace.worker == worker)][-1].item() for worker in (0, 1)]
  [16, 4]

  Reference: Ma, Rusu, Heterogeneous CPU+GPU stochastic gradient descent
  algorithms, 2020, arXiv 2004.08771; alpha = 2 is common knowledge of the
  paper.
  """
  alpha = checks.number('adaptive_hogbatch: alpha', alpha, at_least=1.0)
  initial = _batch_sizes('batches', batches)
  smallest = _batch_sizes('least', least)
  largest = _batch_sizes('most', most)
  sizes = [initial.size, smallest.size, largest.size]
  if len(set(sizes)) > 1:
    raise ValueError(
      f'adaptive_hogbatch: batches, least and most must be of equal length, got {sizes}'
    )
  wrong = (smallest < 1) | (smallest > initial) | (initial > largest)
  checks.entries(
    'adaptive_hogbatch: batches', initial, wrong, 'be from least >= 1 to most'
  )

  def amount(view: View, worker: int) -> Task:
    # Compare with the workers that have pushed least and most often.
    sizes = view.memory
    pushes = view.counts
    others = np.delete(pushes, worker)
    if others.size and pushes[worker] < others.min():
      sizes[worker] = max(sizes[worker] / alpha, smallest[worker])
    elif others.size and pushes[worker] > others.max():
      sizes[worker] = min(sizes[worker] * alpha, largest[worker])
    return Task(examples=int(sizes[worker]))

  def memory(view: View) -> np.ndarray:
    if initial.size != view.workers:
      raise ValueError(
        f'adaptive_hogbatch: batches must have {view.workers} workers, got {initial.size}'
      )
    return initial.astype(float)

  return Policy(
    'adaptive_hogbatch', amount=amount, memory=memory, plays='events'
  )


def _batch_sizes(name: str, value: npt.ArrayLike) -> np.ndarray:
  sizes = np.asarray(value)
  if sizes.ndim != 1 or sizes.dtype.kind not in 'iu':
    raise ValueError(
      f'adaptive_hogbatch: {name} must be integers [W], got {value!r}'
    )
  return sizes.astype(np.int64)


@dataclasses.dataclass
class _Batches:
  """What `dynamic_batching` remembers, arrays [W]."""

  sizes: np.ndarray
  # Running mean of compute times; nan before the first contribution
  seconds: np.ndarray
  round: int = 0  # in which the sizes were last adjusted


def dynamic_batching(
  total: int,
  *,
  least: int = 16,
  most: int = 96,
  deadband: float = 0.2,
  smoothing: float = 1.0,
) -> Policy:
  """Gives faster workers larger batches, by proportional control in every round.

  Let b be a worker's batch size and t its measured time. The new size is

      b - (b / t) (t - mean(t))

  if that changes b by a fraction of `deadband` or more. All sizes are then
  scaled to the sum `total`, within bounds. On equal machines they stay equal. A
  contribution is weighted by its share of the examples.

  Args:
    total: examples of all workers together, in every round.
    least: the smallest batch size of a worker.
    most: the largest batch size of a worker.
    deadband: the relative change below which a batch size stays, so that noise
      does not change it.
    smoothing: the weight of the newest time in the running mean t, in (0, 1].

  Returns:
    A policy for `simulate_rounds`.

  >>> from jax_dsgd import clusters, simulation
  >>> cluster = clusters.with_stragglers(2, fraction=0.5, factor=3)
  >>> trace = simulation.simulate_rounds(cluster, dynamic_batching(128), rounds=2, batch=64)
  >>> (128 * trace.weight).tolist(), trace.seconds.tolist()
  ([[64.0, 64.0], [96.0, 32.0]], [3.0, 4.5])

  Reference: Tyagi, Sharma, Taming resource heterogeneity in distributed ML
  training with dynamic batching, 2020, arXiv 2305.12213. We scale batch sizes
  to the sum, where the public code shifts
  them: so one step is enough if times are proportional to batch sizes.
  """
  total = checks.integer('dynamic_batching: total', total)
  least = checks.integer('dynamic_batching: least', least)
  most = checks.integer('dynamic_batching: most', most, at_least=least)
  deadband = checks.number('dynamic_batching: deadband', deadband, at_least=0)
  smoothing = checks.number(
    'dynamic_batching: smoothing', smoothing, above=0, at_most=1
  )

  def adjust(batches: _Batches, measured: np.ndarray) -> None:
    # The running mean starts with the first measurement.
    mean = batches.seconds
    change = smoothing * (measured - mean)
    mean = np.where(np.isfinite(mean), mean + change, measured)
    batches.seconds = np.where(np.isfinite(measured), mean, np.nan)
    if not np.isfinite(measured).all():
      return

    # Proportional control towards the mean time.
    sizes = batches.sizes
    aims = sizes - sizes / mean * (mean - mean.mean())
    changes = np.abs(aims - sizes) >= deadband * aims
    if changes.any():
      batches.sizes = _scale_to_sum(
        np.where(changes, aims, sizes), total, least, most
      )

  def amount(view: View, worker: int) -> Task:
    batches = view.memory
    if batches.round < view.round:  # once per round
      batches.round = view.round
      adjust(batches, view.seconds)
    return Task(examples=int(batches.sizes[worker]))

  def memory(view: View) -> _Batches:
    n = view.workers
    checks.integer(
      'dynamic_batching: total', total, at_least=n * least, at_most=n * most
    )
    equal_sizes = _scale_to_sum(np.ones(n), total, least, most)
    return _Batches(sizes=equal_sizes, seconds=np.full(n, np.nan))

  return Policy(
    f'dynamic_batching({total})', amount=amount, memory=memory, plays='rounds'
  )


def _scale_to_sum(
  aims: np.ndarray, total: int, least: int, most: int
) -> np.ndarray:
  """Returns integers from `least` to `most` that sum to `total`, proportional to `aims`.

  Entries at a bound are the exception. The sum must be possible within the
  bounds.

  >>> _scale_to_sum(np.array([1.0, 2.0, 9.0]), 24, 1, 12)
  array([ 4,  8, 12])
  """
  # Bisection for the scale at which the clipped aims have the right sum.
  low = 0.0
  high = total * most / aims.min()
  scale = high / 2
  while low < scale < high:
    if np.clip(scale * aims, least, most).sum() < total:
      low = scale
    else:
      high = scale
    scale = (low + high) / 2
  exact = np.clip(high * aims, least, most)

  # Round down, and give what is missing to the largest remainders.
  rounded = np.floor(exact + 1e-6).astype(int)
  by_remainder = np.argsort(rounded - exact, kind='stable')
  rounded[by_remainder[: total - int(rounded.sum())]] += 1
  return rounded

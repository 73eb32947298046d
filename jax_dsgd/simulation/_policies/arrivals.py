"""Policies of rounds that end for all workers at once: after some arrivals, or at a deadline."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Sequence

import numpy as np

from jax_dsgd._internal import checks
from jax_dsgd.simulation._policies.policy import (
  LATER,
  Groups,
  Policy,
  Task,
  View,
  all_in_one_group,
)


def bulk(*, restart: float = 0.0) -> Policy:
  """Bulk-synchronous rounds: every worker that is up computes, and the last arrival ends the round.

  Args:
    restart: seconds that all workers stop after a round in which one of them has
      left or returned, as elastic programs do to form a new mesh and to load
      their state.

  Returns:
    A policy for `simulate_rounds`.

  >>> from jax_dsgd import clusters, simulation
  >>> cluster = clusters.with_stragglers(4, fraction=0.25)
  >>> simulation.simulate_rounds(cluster, bulk(), rounds=2).seconds.tolist()
  [5.0, 10.0]
  """
  restart = checks.number('bulk: restart', restart, at_least=0)

  def memory(view: View) -> np.ndarray:
    return view.up.copy()

  def group(view: View) -> Groups:
    groups = all_in_one_group(view)
    # Workers that are down from the start were never part of the mesh.
    changed = view.round > 0 and (view.up != view.memory).any()
    view.memory[:] = view.up
    return groups._replace(ends=groups.ends + restart * changed)

  return Policy('bulk', group=group, memory=memory, plays='rounds')


def fastest(k: int) -> Policy:
  """Ends each round with the k-th arrival, and cancels the work of the others.

  Args:
    k: the number of arrivals, >= 1. If fewer workers compute, the round takes
      all of them; so a cluster of k workers is bulk-synchronous.

  Returns:
    A policy for `simulate_rounds`.

  >>> from jax_dsgd import clusters, simulation
  >>> cluster = clusters.with_stragglers(4, fraction=0.25)
  >>> simulation.simulate_rounds(cluster, fastest(3), rounds=2).seconds.tolist()
  [1.0, 2.0]
  """
  k = checks.integer('fastest: k', k)

  def group(view: View) -> Groups:
    return _first_arrivals(view, k, cancel_others=True)

  return Policy(f'fastest({k})', group=group, plays='rounds')


def _first_arrivals(view: View, k: int, *, cancel_others: bool) -> Groups:
  """Averages the first k arrivals. The work of the others is canceled, or continues."""
  k = min(k, int(np.isfinite(view.arrivals).sum()))
  order = np.argsort(view.arrivals, kind='stable')
  end = view.arrivals[order[k - 1]]
  group = np.full(view.workers, -1)
  group[order[:k]] = 0
  continues = (group < 0) & (not cancel_others)
  return Groups(group=group, ends=np.where(continues, np.inf, end))


def quorum(k: int, *, grace: float) -> Policy:
  """Decoupled DiLoCo: merges the first k reports of a round, and those of a short time after them.

  A learner reports when it has done all steps of its task. Once k learners have,
  the others report at the end of the step that they are in, with fewer steps. A
  report that arrives more than `grace` seconds after the k-th is left out: the
  learner starts again from the merged model, and its work is lost.

  A learner trains on for `grace` seconds after its report, and then waits for the
  merged model. So with k = 1 nobody ever waits. With all learners and no grace,
  the policy is `bulk`.

  Args:
    k: the number of reports, >= 1. If fewer workers compute, the round takes all
      of them.
    grace: seconds, >= 0. One step of the slowest learner is enough to
      merge all. It should be shorter than the `delay` steps in which the learners
      of `algorithms.decoupled_diloco` train without an answer.

  Returns:
    A policy for `simulate_rounds`. Its rounds end with the last merged report.
    All steps of a task take equally long. So describe failures by the cluster's
    availability, and not by `failures_per_hour`.

  >>> from jax_dsgd import clusters, simulation
  >>> cluster = clusters.with_stragglers(4, fraction=0.25, factor=1.6)
  >>> policies = [quorum(1, grace=1.0), quorum(4, grace=1.0)]
  >>> traces = [
  ...   simulation.simulate_rounds(cluster, policy.with_steps(8), rounds=9) for policy in policies]
  >>> [(trace.steps[0].tolist(), trace.seconds[-1].round().item()) for trace in traces]
  [([8, 8, 8, 5], 72.0), ([8, 8, 8, 8], 115.0)]

  Reference: Douillard et al., "Decoupled DiLoCo for Resilient Distributed
  Pre-training", 2026, arXiv 2604.21428. What a learner must report is a
  reconstruction. There each fragment of the model has its own quorum, in every
  step; here one quorum per round holds for all fragments.
  """
  k = checks.integer('quorum: k', k)
  grace = checks.number('quorum: grace', grace, at_least=0)

  def group(view: View) -> Groups:
    working = np.isfinite(view.arrivals)
    needed = min(k, int(working.sum()))
    complete = np.sort(view.arrivals)[needed - 1]

    # Whole steps that a learner leaves out to report right after that.
    left_out = np.zeros(view.workers, int)
    timed = working & (view.step_seconds > 0)
    spare = (view.arrivals - complete)[timed] / view.step_seconds[timed]
    left_out[timed] = np.clip(spare + 1e-9, 0, view.steps[timed] - 1)
    steps = view.steps - left_out
    if complete < LATER:  # Real learners stop after their current step.
      steps[view.arrivals == LATER] = 1
    reports = view.arrivals_after(steps)

    in_time = reports <= complete + grace
    last_report = reports[working].max()
    end = min(last_report, complete + grace)
    return Groups(
      group=np.where(in_time, 0, -1),
      ends=np.where(in_time, np.maximum(reports, end - grace), end),
      steps=steps,
    )

  return Policy(f'quorum({k}, {grace:g})', group=group, plays='rounds')


def elastic_norm(beta: float) -> Policy:
  """Norm-bounded elastic consistency: applies a step once a fraction beta of its norm has arrived.

  Late contributions are added to the round in which they arrive. The simulation
  does not know norms and takes them as equal: of W workers that compute,
  arrival `ceil(beta * W)` ends the round.

  Args:
    beta: the fraction, in (0, 1]. 1 is bulk-synchronous.

  Returns:
    A policy for `simulate_rounds`. `transforms.fold_late` follows its traces.

  >>> from jax_dsgd import clusters, simulation
  >>> cluster = clusters.with_stragglers(4, fraction=0.25, factor=2.5)
  >>> trace = simulation.simulate_rounds(cluster, elastic_norm(0.75), rounds=3)
  >>> trace.staleness[:, 3].tolist(), trace.active[:, 3].tolist()
  ([0, 0, 2], [False, False, True])

  Reference: Nadiradze et al., Elastic consistency, 2020, arXiv 2001.05918 (the
  norm-bounded scheduler, common knowledge of the paper).
  """
  beta = checks.number('elastic_norm: beta', beta, above=0, at_most=1)

  def group(view: View) -> Groups:
    working = int(np.isfinite(view.arrivals).sum())
    return _first_arrivals(
      view, math.ceil(beta * working - 1e-9), cancel_others=False
    )

  return Policy(f'elastic_norm({beta:g})', group=group, plays='rounds')


def elastic_variance(deadline: float) -> Policy:
  """Variance-bounded elastic consistency: ends each round at a deadline, or once all have arrived.

  The other workers replace a missing contribution by their own gradient, and
  correct this when it arrives. A round in which nobody has arrived by the
  deadline ends with the first arrival.

  Args:
    deadline: seconds per round, > 0.

  Returns:
    A policy for `simulate_rounds`. `transforms.substitute_missing` follows its
    traces.

  >>> from jax_dsgd import clusters, simulation
  >>> cluster = clusters.with_stragglers(4, fraction=0.25)
  >>> trace = simulation.simulate_rounds(cluster, elastic_variance(3.0), rounds=2)
  >>> trace.seconds.tolist(), trace.active[:, 3].tolist()
  ([3.0, 5.0], [False, True])

  Reference: Nadiradze et al., Elastic consistency, 2020, arXiv 2001.05918 (the
  variance-bounded scheduler).
  """
  deadline = checks.number('elastic_variance: deadline', deadline, above=0)

  def group(view: View) -> Groups:
    working = np.isfinite(view.arrivals)
    last_arrival = view.arrivals[working].max()
    end = min(last_arrival, max(view.time + deadline, view.arrivals.min()))
    on_time = view.arrivals <= end
    late = working & ~on_time
    return Groups(
      group=np.where(on_time, 0, -1), ends=np.where(late, np.inf, end)
    )

  return Policy(f'elastic_variance({deadline:g})', group=group, plays='rounds')


@dataclasses.dataclass
class _ErrorBound:
  """What `adaptive_fastest` remembers. Rows are loads; column k - 1 is for the k fastest."""

  seconds: np.ndarray  # mu, the mean time of a round
  floors: np.ndarray  # e, the error that is never undercut
  error: float  # E, the bound on the error after the rounds so far
  load_index: int = 0  # of the current round
  k: int = 1


def adaptive_fastest(
  loads: Sequence[int],
  *,
  error: float,
  floor: float,
  contraction: float,
  draws: int = 500,
) -> Policy:
  """Waits for the k fastest workers, with k and the batch size b chosen from a bound on the error.

  Let `mu(k, b)` be the mean time of the k-th arrival with b examples, `e(k, b)
  = floor / (k b)` the error floor, and E the bound on the error. Each round
  uses the pair (k, b) with the largest `(E - e(k, b)) / mu(k, b)`; then `E <- E
  - contraction (E - e(k, b))`. So k and b start small and grow as the error
  falls. The work of the others is canceled.

  Args:
    loads: the possible batch sizes b of a worker, each >= 1.
    error: E before the first round, > 0.
    floor: eta L sigma^2 / (2 c), the error floor with one example per round, >
      0.
    contraction: eta c, in (0, 1).
    draws: how many random times per worker estimate mu. Messages are not
      included.

  Returns:
    A policy for `simulate_rounds`.

  >>> from jax_dsgd import clusters, simulation
  >>> cluster = clusters.uniform(4, law=clusters.shifted_exponential(0.5, 0.5))
  >>> policy = adaptive_fastest([1], error=1.0, floor=0.1, contraction=0.1)
  >>> active = simulation.simulate_rounds(cluster, policy, rounds=100).active.sum(axis=1)
  >>> active[[0, -1]].tolist()  # from the fastest worker to all workers
  [1, 4]

  Reference: Egger, Kas Hanna, Bitar, Fast and straggler-tolerant distributed
  SGD with reduced computation load, 2023, arXiv 2304.08589 (the bound is the
  usual one for strongly convex losses).
  """
  sizes = np.array(
    [checks.integer('adaptive_fastest: loads', load) for load in loads]
  )
  if not sizes.size:
    raise ValueError(
      f'adaptive_fastest: loads must not be empty, got {loads!r}'
    )
  error = checks.number('adaptive_fastest: error', error, above=0)
  floor = checks.number('adaptive_fastest: floor', floor, above=0)
  contraction = checks.number(
    'adaptive_fastest: contraction', contraction, above=0, below=1
  )
  draws = checks.integer('adaptive_fastest: draws', draws)

  def memory(view: View) -> _ErrorBound:
    seconds = [_mean_arrivals(view, work, draws) for work in sizes / view.batch]
    floors = floor / (sizes[:, None] * np.arange(1, view.workers + 1))
    return _ErrorBound(seconds=np.stack(seconds), floors=floors, error=error)

  def choose(view: View) -> np.ndarray:
    bound = view.memory
    progress_rates = (bound.error - bound.floors) / bound.seconds
    best = progress_rates.argmax()
    if progress_rates.max() <= 0:
      # The error is below every floor and would grow: the lowest floor keeps it
      # smallest.
      best = bound.floors.argmin()
    bound.load_index, column = np.unravel_index(best, bound.floors.shape)
    bound.k = int(column) + 1
    bound.error -= contraction * (
      bound.error - bound.floors[bound.load_index, column]
    )
    return np.ones(view.workers, bool)

  def amount(view: View, worker: int) -> Task:
    return Task(examples=int(sizes[view.memory.load_index]))

  def group(view: View) -> Groups:
    return _first_arrivals(view, view.memory.k, cancel_others=True)

  return Policy(
    'adaptive_fastest',
    choose=choose,
    amount=amount,
    group=group,
    memory=memory,
    plays='rounds',
  )


def _mean_arrivals(view: View, work: float, draws: int) -> np.ndarray:
  """Returns the mean times of the first, second, ... arrival, [W], from random draws."""
  seed = np.random.SeedSequence(int(view.rng.integers(2**31)))
  samplers = view.cluster.samplers(seed)
  times = [[sampler(0.0, work) for _ in range(draws)] for sampler in samplers]
  return np.sort(np.array(times), axis=0).mean(axis=1)

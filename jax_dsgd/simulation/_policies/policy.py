"""A policy: functions that decide in a simulated or real run, and the view that they receive."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np

from jax_dsgd import clusters
from jax_dsgd._internal import checks

# The arrival time of work that is still running. Any time computed from it means
# "later".
LATER = 1e30


class Progress(NamedTuple):
  """What a scheduler records about each worker, arrays [W]. See `View`, which shows it."""

  counts: np.ndarray
  started: np.ndarray
  arrivals: np.ndarray
  seconds: np.ndarray
  last_pace: np.ndarray
  steps: np.ndarray
  step_seconds: np.ndarray
  up: np.ndarray
  lost: np.ndarray
  busy: np.ndarray  # compute time of all contributions
  batches: np.ndarray  # work of all contributions, in nominal batches


def new_progress(workers: int) -> Progress:
  """Returns the record of workers that have done nothing yet."""
  return Progress(
    counts=np.zeros(workers, np.int64),
    started=np.zeros(workers),
    arrivals=np.full(workers, np.inf),
    seconds=np.full(workers, np.nan),
    last_pace=np.full(workers, np.nan),
    steps=np.zeros(workers, np.int64),
    step_seconds=np.zeros(workers),
    up=np.ones(workers, bool),
    lost=np.zeros(workers, bool),
    busy=np.zeros(workers),
    batches=np.zeros(workers),
  )


class View:
  """What a policy may look at. Its arrays are read-only, and always up to date.

  Attributes:
    cluster: the cluster of this run.
    workers: W, the number of workers.
    batch: examples of a nominal batch.
    rng: the random stream of the policy. The machines have streams of their
      own.
    memory: what `Policy.memory` returned for this run.
    time: seconds, of the current event or of the end of the last round.
    round: the number of the round; 0 in a simulation of events.
    counts: [W] int, contributions that each worker has delivered.
    started: [W] float, when the current work began.
    arrivals: [W] float, when the current work arrives; inf for a worker without
      work. On real workers it is `LATER` until the work has arrived.
    seconds: [W] float, compute time of the last contribution; nan before the
      first.
    last_pace: [W] float, the same per nominal batch; only in rounds.
    steps: [W] int, local steps of the current work; only in rounds.
    step_seconds: [W] float, how long each of them takes; only in simulated
      rounds, and otherwise 0.
    up: [W] bool, who was up in the last round.
    lost: [W] bool, real workers that died or timed out, and have not rejoined.
  """

  def __init__(
    self,
    cluster: clusters.Cluster,
    batch: int,
    rng: np.random.Generator,
    progress: Progress,
  ):
    self.cluster = cluster
    self.workers = cluster.size
    self.batch = batch
    self.rng = rng
    self.memory: Any = None
    self.time = 0.0
    self.round = 0
    self.counts = _read_only(progress.counts)
    self.started = _read_only(progress.started)
    self.arrivals = _read_only(progress.arrivals)
    self.seconds = _read_only(progress.seconds)
    self.last_pace = _read_only(progress.last_pace)
    self.steps = _read_only(progress.steps)
    self.step_seconds = _read_only(progress.step_seconds)
    self.up = _read_only(progress.up)
    self.lost = _read_only(progress.lost)
    self._busy = _read_only(progress.busy)
    self._batches = _read_only(progress.batches)
    self._expected_pace = np.array([law.mean for law in cluster.laws])

  @property
  def pace(self) -> np.ndarray:
    """Mean seconds per nominal batch, [W]: as measured, and before that the mean of the law."""
    measured = self._batches > 0
    return np.where(
      measured,
      self._busy / np.where(measured, self._batches, 1),
      self._expected_pace,
    )

  def arrivals_after(self, steps: np.ndarray) -> np.ndarray:
    """Returns when work arrives if it stops after some steps, [W]; only in rounds."""
    return self.arrivals - (self.steps - steps) * self.step_seconds


def _read_only(array: np.ndarray) -> np.ndarray:
  """Returns a read-only view, which follows changes of the array."""
  view = array.view()
  view.setflags(write=False)
  return view


class Split(NamedTuple):
  """How a model is split between a worker and a server, which train at the same time.

  The times and bytes are those of a nominal batch.

  Attributes:
    tier: how many modules of the model the worker trains; 0 for all.
    work: what the worker computes, as a fraction of the whole model, > 0.
    server_seconds: how long the server computes.
    nbytes: what the worker sends to the server before this computes.
  """

  tier: int
  work: float
  server_seconds: float
  nbytes: float


class Task(NamedTuple):
  """What a worker does next.

  Attributes:
    steps: the number of local steps; the nominal number if None, which is 1 or
      that of `Policy.with_steps`.
    examples: the batch size of each step; the nominal batch if None.
    shard: the data shard to read, from 0 to W - 1; the worker's own if None.
    split: which part of the model the worker trains, only in rounds; the whole
      model if None.
  """

  steps: int | None = None
  examples: int | None = None
  shard: int | None = None
  split: Split | None = None


class Groups(NamedTuple):
  """The groups in which workers are averaged in one round, and when each worker is free again.

  Attributes:
    group: [W] int. Workers with equal numbers are averaged; -1 for a worker in
      no group.
    ends: [W] float, when each worker is free again. For a worker in no group, a
      finite time cancels its work, and inf lets it continue in the next round.
    staleness: [W] int, the age of each contribution in rounds. None counts the
      rounds since its work began.
    steps: [W] int, how many local steps each contribution has, if a worker stops
      before it has done all steps of its task. None for all. A real worker that
      is given fewer stops after its current step, once it has done as many.
  """

  group: np.ndarray
  ends: np.ndarray
  staleness: np.ndarray | None = None
  steps: np.ndarray | None = None


class Deadline(NamedTuple):
  """An answer of `Policy.resumes`: all workers that wait continue by this time."""

  time: float


@dataclasses.dataclass(frozen=True)
class Assignment:
  """A `Task` that a scheduler gave to a worker, with its defaults filled in.

  Attributes:
    worker: who computes.
    steps: the number of local steps.
    examples: the batch size of each step.
    shard: the data shard to read.
    split: which part of the model the worker trains.
    round: the round in which the work begins.
  """

  worker: int
  steps: int
  examples: int
  shard: int
  split: Split = Split(tier=0, work=1.0, server_seconds=0.0, nbytes=0.0)
  round: int = 0


_NOMINAL_TASK = Task()


def _continue_at_once(view: View, worker: int) -> list[int]:
  return [worker]


def _choose_all(view: View) -> np.ndarray:
  return np.ones(view.workers, bool)


def _nominal_amount(view: View, worker: int) -> Task:
  return _NOMINAL_TASK


def all_in_one_group(view: View) -> Groups:
  """Averages all workers that compute, when the last of them arrives."""
  working = np.isfinite(view.arrivals)
  last_arrival = view.arrivals[working].max()
  return Groups(
    group=np.where(working, 0, -1), ends=np.full(view.workers, last_arrival)
  )


def _remember_nothing(view: View) -> None:
  return None


class Policy(NamedTuple):
  """Decides who waits for whom, who is chosen, how much each worker does, and who is averaged.

  Its functions receive a `View`. `simulate_events` calls `resumes` and
  `amount`; `simulate_rounds` calls `choose`, `amount` and `group`.

  The same object drives real workers (`actors.train`), whose arrivals are not
  known in advance. There `group` is asked again at each arrival, and the end that
  it gives a worker is its answer: now if that time has passed, later if it comes
  from `LATER`, and otherwise by that deadline. `view.memory` and `view.rng` are
  rolled back until the whole round is decided, so keep all state in them.

  Attributes:
    name: the name in errors and reports.
    resumes: (view, worker) -> the workers that pull and continue now that
      `worker` has pushed, in this order: itself, workers that have waited since
      an earlier push, or nobody. All others wait. Or a `Deadline`.
    choose: view -> [W] bool, who begins new work in this round, if it is idle
      and up.
    amount: (view, worker) -> the `Task` that this worker begins.
    group: view -> the `Groups` of this round. Called in every round in which
      somebody computes.
    memory: view -> the policy's own state in one run, available as
      `view.memory`.
    central: whether workers synchronize through a server, with one message each
      way, or by a ring all-reduce in each group. It decides what messages cost.
    plays: 'events' or 'rounds' for a policy of only `simulate_events` or
      `simulate_rounds`; '' for both.

  >>> from jax_dsgd import simulation
  >>> half = Policy('half steps', amount=lambda view, worker: Task(examples=view.batch // 2))
  >>> simulation.simulate_rounds(clusters.uniform(2), half, rounds=3, batch=8).seconds.tolist()
  [0.5, 1.0, 1.5]
  """

  name: str
  resumes: Callable[[View, int], list[int] | Deadline] = _continue_at_once
  choose: Callable[[View], np.ndarray] = _choose_all
  amount: Callable[[View, int], Task] = _nominal_amount
  group: Callable[[View], Groups] = all_in_one_group
  memory: Callable[[View], Any] = _remember_nothing
  central: bool = True
  plays: str = ''

  def with_steps(self, steps: int) -> Policy:
    """Returns the policy with this many local steps per task, unless it decides the number itself.

    >>> from jax_dsgd import simulation
    >>> policy = simulation.bulk().with_steps(4)
    >>> simulation.simulate_rounds(clusters.uniform(2), policy, rounds=2).seconds.tolist()
    [4.0, 8.0]
    """
    steps = checks.integer(f'{self.name}: steps', steps)

    def amount(view: View, worker: int) -> Task:
      task = self.amount(view, worker)
      return task._replace(steps=steps) if task.steps is None else task

    return self._replace(amount=amount)


def check_plays(policy: Policy, kind: str) -> None:
  """Refuses what is not a policy, and one of rounds in a simulation of events, or the reverse."""
  example = (
    f'a policy, such as simulation.{"bulk" if kind == "rounds" else "asp"}()'
  )
  checks.instance(f'simulate_{kind}: policy', policy, Policy, example)
  if policy.plays not in ('', kind):
    raise ValueError(
      f'{policy.name} must be simulated with simulate_{policy.plays}, got simulate_{kind}'
    )


def check_horizon(
  unit: str, number: int | None, until: float | None
) -> tuple[float, float]:
  """Returns how many events or rounds to simulate, and until when; one of the two is inf."""
  where = f'simulate_{unit}'
  if (number is None) == (until is None):
    raise ValueError(
      f'{where}: either {unit} or until must be given, got {unit}={number!r} and until={until!r}'
    )
  if until is None:
    return checks.integer(f'{where}: {unit}', number), math.inf
  return math.inf, checks.number(f'{where}: until', until, at_least=0)


def assign(policy: Policy, view: View, worker: int) -> Assignment:
  """Asks a policy for the next task of a worker, which must be possible."""
  name = policy.name
  task = policy.amount(view, worker)
  steps = 1 if task.steps is None else task.steps
  examples = view.batch if task.examples is None else task.examples
  shard = worker if task.shard is None else task.shard
  if steps < 1 or examples < 1 or not 0 <= shard < view.workers:
    raise ValueError(
      f'{name}: the task of worker {worker} must have steps and examples >= 1 and a shard below '
      f'{view.workers}, got {task}'
    )
  split = task.split or Assignment.split
  return Assignment(
    worker, int(steps), int(examples), int(shard), split, view.round
  )


def check_seconds(name: str, worker: int, start: float, seconds: float) -> None:
  """Refuses a compute time that is not finite, or does not advance the clock."""
  if not start < start + seconds < np.inf:
    raise ValueError(
      f'{name}: the law of worker {worker} must give finite seconds that advance the clock from '
      f'{start:g} s, got {seconds!r}'
    )

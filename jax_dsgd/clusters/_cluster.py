"""The description of a cluster: compute times, links, memory, availability and failures."""

from __future__ import annotations

import dataclasses
import itertools
from collections.abc import Iterator
from typing import Any

import numpy as np

from jax_dsgd._internal import checks
from jax_dsgd.clusters._laws import Law, Sampler

_MOST_RESTARTS = 10_000


@dataclasses.dataclass(frozen=True, eq=False)
class Availability:
  """When workers are up: a Markov chain over rounds for each worker, and one for each group.

  Worker i stays up for `up[i]` rounds on average, and then down for `down[i]`.
  Workers of one group fail together: a worker is up while its own chain and
  that of its group are up. Each chain starts in its stationary distribution, up
  with probability up / (up + down).

  Attributes:
    up: [n] mean rounds up, each >= 1. A cluster broadcasts scalars.
    down: [n] mean rounds down, each >= 1.
    groups: [n] int, workers with equal numbers fail together; None without
      groups.
    group_up: mean rounds that a group stays up, >= 1.
    group_down: mean rounds that a group stays down, >= 1.
  """

  up: Any
  down: Any
  groups: Any = None
  group_up: float = 20.0
  group_down: float = 2.0

  def rows(self, rng: np.random.Generator, n: int) -> Iterator[np.ndarray]:
    """Yields who is up in each round, [n] bool, without end."""
    workers = _markov_chains(
      rng, np.broadcast_to(self.up, n), np.broadcast_to(self.down, n)
    )
    if self.groups is None:
      yield from workers
      return
    _, group = np.unique(self.groups, return_inverse=True)
    count = group.max() + 1
    groups = _markov_chains(
      rng, np.full(count, self.group_up), np.full(count, self.group_down)
    )
    for worker_up, group_up in zip(workers, groups, strict=True):
      yield worker_up & group_up[group]


def _markov_chains(
  rng: np.random.Generator, up: np.ndarray, down: np.ndarray
) -> Iterator[np.ndarray]:
  """Yields the states of chains with the given mean numbers of rounds up and down."""
  state = rng.random(up.size) < up / (up + down)
  while True:
    yield state
    switches = rng.random(up.size) < np.where(state, 1 / up, 1 / down)
    state = state ^ switches


@dataclasses.dataclass(frozen=True, eq=False)
class Cluster:
  """The description of n workers. Scalars are broadcast, and arrays become read-only.

  Attributes:
    name: the name in errors and reports.
    laws: n laws of compute time.
    latency: [n, n] seconds before a message from i to j starts to arrive, >= 0.
    bandwidth: [n, n] bytes per second from i to j, > 0; the diagonal is not
      used.
    server_latency: [n] seconds between worker i and a server, >= 0.
    server_bandwidth: [n] bytes per second between worker i and a server, > 0.
    memory: [n] bytes, > 0.
    availability: when workers are up; None if they always are.
    failures_per_hour: failures per worker and hour. A failure loses the current
      computation, which then starts again. None without failures.

  Raises:
    ValueError: a field has the wrong shape, or a number that is not finite or
      not in its range.

  >>> from jax_dsgd.clusters import constant
  >>> Cluster('pair', (constant(1.0),) * 2, bandwidth=1e9).message_seconds(0, 1, 5e8)
  0.5
  """

  name: str
  laws: tuple[Law, ...]
  latency: Any = 0.0
  bandwidth: Any = 1e9
  server_latency: Any = 0.0
  server_bandwidth: Any = 1e9
  memory: Any = 16e9
  availability: Availability | None = None
  failures_per_hour: float | None = None

  def __post_init__(self):
    laws = tuple(self.laws)
    if not laws or not all(isinstance(law, Law) for law in laws):
      raise ValueError(
        f'{self.name}: laws must be one Law per worker, got {self.laws!r}'
      )
    object.__setattr__(self, 'laws', laws)

    n = len(laws)
    self._check_array('latency', (n, n), at_least=0)
    self._check_array('bandwidth', (n, n))
    self._check_array('server_latency', (n,), at_least=0)
    self._check_array('server_bandwidth', (n,))
    self._check_array('memory', (n,))
    if self.failures_per_hour is not None:
      checks.number(
        f'{self.name}: failures_per_hour', self.failures_per_hour, at_least=0
      )
    if self.availability is not None:
      availability = _check_availability(
        f'{self.name}: availability', self.availability, n
      )
      object.__setattr__(self, 'availability', availability)

  def _check_array(
    self, field: str, shape: tuple[int, ...], *, at_least: float | None = None
  ) -> None:
    """Replaces a field by a read-only array; its entries must be > 0, or >= `at_least`."""
    value = getattr(self, field)
    array = checks.array(
      f'{self.name}: {field}', value, shape, at_least=at_least
    )
    object.__setattr__(self, field, array)

  def __repr__(self) -> str:
    return f'Cluster({self.name!r}, size={self.size})'

  @property
  def size(self) -> int:
    """The number of workers n."""
    return len(self.laws)

  def message_seconds(self, source: int, target: int, nbytes: float) -> float:
    """Returns the seconds of a message between two workers; 0 from a worker to itself."""
    if source == target:
      return 0.0
    return float(
      self.latency[source, target] + nbytes / self.bandwidth[source, target]
    )

  def server_seconds(self, worker: int, nbytes: float) -> float:
    """Returns the seconds of a message between a worker and the server, in either direction."""
    return float(
      self.server_latency[worker] + nbytes / self.server_bandwidth[worker]
    )

  def samplers(self, seed: int | np.random.SeedSequence) -> list[Sampler]:
    """Returns the n machines of one run, as functions (start, work) -> seconds.

    Each machine has its own random stream: the time of its j-th computation
    does not depend on what other machines do.
    """
    seeds = (
      seed
      if isinstance(seed, np.random.SeedSequence)
      else np.random.SeedSequence(seed)
    )
    children = seeds.spawn(2 * self.size)
    samplers = []
    for worker, law in enumerate(self.laws):
      sampler = law.sampler(np.random.default_rng(children[2 * worker]))
      if self.failures_per_hour:
        failures = np.random.default_rng(children[2 * worker + 1])
        sampler = _with_failures(
          self.name, sampler, failures, self.failures_per_hour
        )
      samplers.append(sampler)
    return samplers

  def available(self, rng: np.random.Generator, rounds: int) -> np.ndarray:
    """Returns who is up in each round: [rounds, n] bool."""
    rounds = checks.integer('available: rounds', rounds, at_least=0)
    if self.availability is None:
      return np.ones((rounds, self.size), bool)
    rows = itertools.islice(self.availability.rows(rng, self.size), rounds)
    return np.array(list(rows), bool).reshape(rounds, self.size)


def _check_availability(
  where: str, availability: Availability, n: int
) -> Availability:
  """Returns the availability with arrays for n workers."""
  fields: dict[str, Any] = {
    'up': checks.array(f'{where}: up', availability.up, (n,), at_least=1),
    'down': checks.array(f'{where}: down', availability.down, (n,), at_least=1),
    'group_up': checks.number(
      f'{where}: group_up', availability.group_up, at_least=1
    ),
    'group_down': checks.number(
      f'{where}: group_down', availability.group_down, at_least=1
    ),
  }
  if availability.groups is not None:
    groups = np.array(availability.groups)
    if groups.shape != (n,) or groups.dtype.kind not in 'iu':
      raise ValueError(
        f'{where}: groups must be {n} integers, got {availability.groups!r}'
      )
    fields['groups'] = groups
  return Availability(**fields)


def _with_failures(
  name: str,
  sampler: Sampler,
  rng: np.random.Generator,
  failures_per_hour: float,
) -> Sampler:
  """Returns a machine whose computations start again after each failure."""
  seconds_between_failures = 3600 / failures_per_hour

  def sample(start: float, work: float) -> float:
    lost = 0.0
    for _ in range(_MOST_RESTARTS):
      seconds = sampler(start + lost, work)
      failure = seconds_between_failures * rng.standard_exponential()
      if failure >= seconds:
        return lost + seconds
      lost += failure
    raise ValueError(
      f'{name}: failures_per_hour must let {seconds:g} s of work finish within {_MOST_RESTARTS} '
      f'restarts, got {failures_per_hour:g}'
    )

  return sample


def require_cluster(where: str, cluster: Cluster) -> None:
  """Refuses what is not a cluster, such as a function that was not called."""
  example = 'a cluster, such as clusters.uniform(8)'
  checks.instance(f'{where}: cluster', cluster, Cluster, example)

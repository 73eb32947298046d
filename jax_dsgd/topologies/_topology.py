"""A round of messages, and a topology: a cycle of rounds."""

from __future__ import annotations

import dataclasses
import functools
import reprlib
from collections.abc import Iterable, Sequence

import numpy as np
from scipy import sparse

from jax_dsgd._internal import checks
from jax_dsgd.topologies import _mixing


@dataclasses.dataclass(frozen=True, eq=False)
class Round:
  """One round of messages between n workers, sent in k permutations. Arrays become read-only.

  Attributes:
    self_weights: [n] float64, the weight of worker i's own value at worker i.
    destinations: [k, n] int; in permutation j worker i sends to
      `destinations[j, i]`, or sends nothing if that is i itself.
    weights: [k, n] float64, the weight of the value that worker i receives in
      permutation j; 0 where an edge only completes the permutation.
  """

  self_weights: np.ndarray
  destinations: np.ndarray
  weights: np.ndarray

  def __post_init__(self):
    for field in dataclasses.fields(self):
      dtype = None if field.name == 'destinations' else np.float64
      array = np.array(getattr(self, field.name), dtype)
      array.setflags(write=False)
      object.__setattr__(self, field.name, array)

  @functools.cached_property
  def weights_by_sender(self) -> np.ndarray:
    """The weight of the value that worker i sends in permutation j, [k, n] float64."""
    return np.take_along_axis(self.weights, self.destinations, axis=1)


@dataclasses.dataclass(frozen=True, eq=False)
class Topology:
  """A cycle of rounds: step t uses `rounds[t % period]`.

  The mixing matrices are all row-stochastic (every worker computes a weighted
  mean of what it receives) or all column-stochastic (every worker sends its
  value out in shares, as in push-sum).

  Attributes:
    name: shown in errors and reports.
    rounds: the rounds of one period, all between the same workers.

  Raises:
    ValueError: a row of destinations is not a permutation, shapes disagree, a
      weight is negative or not finite, or the mixing matrices are of neither
      kind.

  >>> swap = Round(np.full(2, 0.5), np.array([[1, 0]]), np.full((1, 2), 0.5))
  >>> Topology('swap', (swap,)), Topology('swap', (swap,)).matrix().tolist()
  (Topology('swap', size=2, period=1), [[0.5, 0.5], [0.5, 0.5]])
  """

  name: str
  rounds: tuple[Round, ...]

  def __post_init__(self):
    if not self.rounds:
      raise ValueError(
        f'{self.name}: rounds must hold at least one Round, got {self.rounds!r}'
      )
    for t, round_ in enumerate(self.rounds):
      _check_round(f'{self.name}: round {t}', round_, self.size)
    if not self.row_stochastic and not self.column_stochastic:
      t, row = np.argwhere(_differs_from_one(self._row_sums))[0]
      u, column = np.argwhere(_differs_from_one(self._column_sums))[0]
      raise ValueError(
        f'{self.name}: round {t}: row {row} of the mixing matrix must sum to 1, got '
        f'{self._row_sums[t, row]:.10g}; or else every column, got '
        f'{self._column_sums[u, column]:.10g} for column {column} in round {u}'
      )

  def __repr__(self) -> str:
    return f'Topology({self.name!r}, size={self.size}, period={self.period})'

  @property
  def size(self) -> int:
    """The number of workers n."""
    return self.rounds[0].self_weights.size

  @property
  def period(self) -> int:
    """The number of rounds before they repeat."""
    return len(self.rounds)

  @functools.cached_property
  def row_stochastic(self) -> bool:
    """Whether every row of every W sums to 1: mixing does not change equal values."""
    return not _differs_from_one(self._row_sums).any()

  @functools.cached_property
  def column_stochastic(self) -> bool:
    """Whether every column of every W sums to 1: mixing preserves the sum over workers."""
    return not _differs_from_one(self._column_sums).any()

  @property
  def doubly_stochastic(self) -> bool:
    """Whether the rows and the columns of every W sum to 1: mixing converges to the mean."""
    return self.row_stochastic and self.column_stochastic

  @functools.cached_property
  def symmetric(self) -> bool:
    """Whether every W is symmetric: `W[i, j] = W[j, i]`."""
    matrices = [self._sparse_matrix(t) for t in range(self.period)]
    return all(abs(W - W.T).max() <= 1e-9 for W in matrices)

  @functools.cached_property
  def message_counts(self) -> np.ndarray:
    """How many messages each worker sends to others in each round, [period, n] int.

    Messages of weight 0 are not counted. Devices do send them, since one
    program runs a whole permutation on all workers; a network would not have
    to.
    """
    counts = []
    for round_ in self.rounds:
      is_sent = round_.destinations != np.arange(self.size)
      counts.append((is_sent & (round_.weights_by_sender > 0)).sum(axis=0))
    return np.stack(counts)

  def matrix(self, t: int = 0) -> np.ndarray:
    """Returns W of round t, [n, n] float64: `W[i, j]` is the weight of j's value at worker i."""
    return self._sparse_matrix(t).toarray()

  def spectral_gap(self) -> float:
    """Returns the rate of consensus per round, `1 - sigma^(1 / period)`.

    Let P = W_{period-1} ... W_0 be the product of one period. If P is doubly
    stochastic, sigma is the 2-norm of P - 11^T/n: the second singular value of
    P, which is |lambda_2| for one symmetric W. Over t rounds, a multiple of the
    period, the distance to the mean shrinks at least by the factor (1 - gap)^t.
    A gap of 1 means the exact mean after every period (always so for one
    worker); a gap of 0 means no progress.

    If P is only row-stochastic or only column-stochastic, no norm gives such a
    bound. Then sigma is |lambda_2|, the asymptotic rate of consensus or of
    push-sum's ratios.
    """
    product = self.matrix(self.period - 1)
    for t in reversed(range(self.period - 1)):
      product = product @ self.matrix(t)

    if self.doubly_stochastic:
      sigma = float(np.linalg.norm(product - 1 / self.size, 2))
    else:
      # The 0 is there for a single worker, which has only one eigenvalue.
      magnitudes = [0.0, *np.abs(np.linalg.eigvals(product))]
      sigma = float(np.sort(magnitudes)[-2])

    # An exact mean leaves rounding noise, which the root would turn into a
    # visible rate.
    noise = self.size * self.period * np.finfo(np.float64).eps
    if sigma <= noise:
      return 1.0
    return 1.0 - min(sigma, 1.0) ** (1 / self.period)

  def require_mixing(self) -> None:
    """Refuses rounds that never lead to consensus, however often they are repeated.

    Raises:
      ValueError: naming the workers that no messages connect, or that only swap
        their values.

    >>> Topology('swap', (Round([0, 0], [[1, 0]], [[1, 1]]),)).require_mixing()
    Traceback (most recent call last):
      ...
    ValueError: swap: the rounds must mix, not move values around among the parts [[0], [1]]
    """
    matrices = [self._sparse_matrix(t) for t in range(self.period)]
    _mixing.require_paths(self.name, matrices)
    # If all workers keep a share of their own value in every round, paths are
    # enough.
    if any((W.diagonal() == 0).any() for W in matrices):
      _mixing.require_ergodic(
        self.name, matrices, by_sender=not self.row_stochastic
      )

  @functools.cached_property
  def _row_sums(self) -> np.ndarray:
    """The sums of the rows of each W, [period, n]."""
    return np.stack(
      [r.self_weights + r.weights.sum(axis=0) for r in self.rounds]
    )

  @functools.cached_property
  def _column_sums(self) -> np.ndarray:
    """The sums of the columns of each W, [period, n]."""
    return np.stack(
      [r.self_weights + r.weights_by_sender.sum(axis=0) for r in self.rounds]
    )

  def _sparse_matrix(self, t: int) -> sparse.csr_array:
    round_ = self.rounds[t % self.period]
    workers = np.arange(self.size)
    receivers = np.concatenate([workers, round_.destinations.ravel()])
    senders = np.tile(workers, len(round_.destinations) + 1)
    weights = np.concatenate(
      [round_.self_weights, round_.weights_by_sender.ravel()]
    )
    used = weights > 0
    entries = (weights[used], (receivers[used], senders[used]))
    return sparse.csr_array(entries, shape=(self.size, self.size))


def equal_weights(n: int, permutations: Sequence[np.ndarray]) -> Round:
  """Returns the round of k permutations without a common edge, with all weights 1 / (k + 1)."""
  terms = len(permutations) + 1
  weights = np.full((terms, n), 1 / terms)
  destinations = np.array(permutations, int).reshape(-1, n)
  return Round(
    self_weights=weights[0], destinations=destinations, weights=weights[1:]
  )


def circulant(n: int, shifts: Iterable[int]) -> Round:
  """Returns the round in which i sends to i + shift mod n for every shift, with equal weights."""
  return equal_weights(n, [(np.arange(n) + shift) % n for shift in shifts])


def group_means(n: int, groups: Iterable[np.ndarray]) -> Round:
  """Returns the round in which each group computes its exact mean, by cyclic shifts inside it.

  Workers in no group keep their values.
  """
  groups = list(groups)
  largest = max((group.size for group in groups), default=1)
  destinations = np.tile(np.arange(n), (largest - 1, 1))
  weights = np.zeros((largest - 1, n))
  for group in groups:
    for shift in range(1, group.size):
      destinations[shift - 1, group] = np.roll(group, -shift)
      weights[shift - 1, group] = 1 / group.size
  return Round(
    self_weights=1 - weights.sum(axis=0),
    destinations=destinations,
    weights=weights,
  )


def _differs_from_one(sums: np.ndarray) -> np.ndarray:
  return np.abs(sums - 1) > 1e-9


def require_topology(where: str, topology: Topology) -> None:
  """Refuses what is not a topology, and one that never mixes."""
  example = 'a topology, such as topologies.ring(8)'
  checks.instance(where, topology, Topology, example)
  topology.require_mixing()


def _check_round(where: str, round_: Round, n: int) -> None:
  """Refuses a round whose rows are not permutations, or whose weights are negative."""
  shapes = (
    round_.self_weights.shape,
    round_.destinations.shape,
    round_.weights.shape,
  )
  table = (*round_.weights.shape[:1], n)
  if not n or shapes != ((n,), table, table):
    raise ValueError(
      f'{where}: shapes must be [n], [k, n] and [k, n] with n = {n}, got {shapes}'
    )
  if round_.destinations.dtype.kind not in 'iu':
    raise ValueError(
      f'{where}: destinations must be integers, got {round_.destinations.dtype}'
    )
  for j, row in enumerate(round_.destinations):
    missing = np.setdiff1d(np.arange(n), row)
    if missing.size:
      listed = reprlib.repr(row.tolist())
      raise ValueError(
        f'{where}: permutation {j} must send to worker {missing[0]}, got {listed}'
      )
  for field in ('self_weights', 'weights'):
    values = getattr(round_, field)
    wrong = ~((values >= 0) & (values < np.inf))
    checks.entries(f'{where}: {field}', values, wrong, 'be finite and >= 0')

"""Policies that select a few of many devices in each round."""

from __future__ import annotations

import collections
import dataclasses
from collections.abc import Callable

import numpy as np

from jax_dsgd._internal import checks
from jax_dsgd.simulation._policies.policy import Policy, View

Score = Callable[[np.ndarray, np.ndarray, np.random.Generator], np.ndarray]


def availability_and_freshness(
  availability: np.ndarray, freshness: np.ndarray, rng: np.random.Generator
) -> np.ndarray:
  """The score of AW-PSP: availability times the rounds since the last selection."""
  return availability * freshness


def availability_only(
  availability: np.ndarray, freshness: np.ndarray, rng: np.random.Generator
) -> np.ndarray:
  """A baseline that prefers the most available devices, and so misses data of rare ones."""
  return availability


def inverse_availability(
  availability: np.ndarray, freshness: np.ndarray, rng: np.random.Generator
) -> np.ndarray:
  """A baseline that draws without replacement, with chances proportional to 1 / availability."""
  return rng.gumbel(size=availability.size) - np.log(availability)


def at_random(
  availability: np.ndarray, freshness: np.ndarray, rng: np.random.Generator
) -> np.ndarray:
  """A baseline that selects uniformly at random, as PSP does."""
  return rng.random(availability.size)


@dataclasses.dataclass
class _History:
  """What `availability_weighted` remembers of W devices and their N nearest neighbors."""

  # [W] per round, of the last rounds
  recently_up: collections.deque[np.ndarray]
  last_selected: np.ndarray  # [W], a round; -1 before the first selection
  neighbors: np.ndarray  # [W, N]
  rounds_up: np.ndarray  # [W]
  rounds_both_up: np.ndarray  # [W, N], together with each neighbor


def availability_weighted(
  size: int,
  *,
  score: Score = availability_and_freshness,
  window: int = 5,
  returns: float = 0.5,
  neighbors: int = 0,
  correlation: float = 0.35,
) -> Policy:
  """AW-PSP: selects the devices with the highest scores in each round; ties are random.

  The availability of a device is a + (1 - a) returns, where a is the fraction
  of the last `window` rounds in which it was up, selected or not. Its freshness
  is the number of rounds since its last selection. A selected device that is
  down does not contribute, so fewer than `size` may be active.

  By default devices that fail together are not told apart from others, although
  they are the subject of the paper: set `neighbors` for its full method.

  Args:
    size: the number of selected devices per round, from 1 to W; W is
      bulk-synchronous.
    score: (availability [W], freshness [W], rng) -> scores [W], such as
      `availability_and_freshness`.
    window: the number of rounds over which availability is measured, >= 1.
    returns: the probability that a device that is down comes back, in [0, 1].
    neighbors: how many devices each device is compared with, the nearest in
      latency. Of two that fail together, only the one with the higher score is
      selected. 0 compares none; the public code compares 4.
    correlation: two devices fail together if the correlation of their
      availability so far, or the fraction of rounds in which both were down, is
      at least this, > 0. The fraction also separates devices that are often
      down independently.

  Returns:
    A policy for `simulate_rounds`.

  >>> from jax_dsgd import clusters, simulation
  >>> trace = simulation.simulate_rounds(clusters.uniform(4), availability_weighted(2), rounds=20)
  >>> trace.active.sum(axis=0).tolist()  # equal devices take turns
  [10, 10, 10, 10]

  Reference: Behfar, Mortier, Robust synchronisation for federated learning in
  the face of correlated device failure, 2026, arXiv 2604.16090 (the score that
  its public code uses; the rule for devices that fail together is our reading).
  """
  size = checks.integer('availability_weighted: size', size)
  window = checks.integer('availability_weighted: window', window)
  returns = checks.number(
    'availability_weighted: returns', returns, at_least=0, at_most=1
  )
  neighbors = checks.integer(
    'availability_weighted: neighbors', neighbors, at_least=0
  )
  correlation = checks.number(
    'availability_weighted: correlation', correlation, above=0
  )

  def memory(view: View) -> _History:
    n = view.workers
    checks.integer('availability_weighted: size', size, at_most=n)
    nearest = _nearest(view.cluster.latency, min(neighbors, n - 1))
    return _History(
      recently_up=collections.deque(maxlen=window),
      last_selected=np.full(n, -1),
      neighbors=nearest,
      rounds_up=np.zeros(n),
      rounds_both_up=np.zeros(nearest.shape),
    )

  def choose(view: View) -> np.ndarray:
    # Score all devices.
    history = view.memory
    history.recently_up.append(view.up.copy())
    a = np.mean(history.recently_up, axis=0)
    freshness = view.round - history.last_selected
    scores = score(a + (1 - a) * returns, freshness, view.rng)

    # Select the highest scores, except devices that fail together with one
    # already selected.
    ranking = np.lexsort((view.rng.random(view.workers), -scores))
    if neighbors:
      pairs = _fail_together(history, view.up, view.round + 1, correlation)
      ranking = _without_pairs(ranking, pairs, size)
    selected = ranking[:size]
    history.last_selected[selected] = view.round
    chosen = np.zeros(view.workers, bool)
    chosen[selected] = True
    return chosen

  name = f'availability_weighted({size}, {score.__name__})'
  return Policy(name, choose=choose, memory=memory, plays='rounds')


def _fail_together(
  history: _History, up: np.ndarray, rounds: int, correlation: float
) -> np.ndarray:
  """Returns which neighbors were up and down together in the rounds so far: [W, W] bool."""
  neighbors = history.neighbors
  history.rounds_up += up
  history.rounds_both_up += up[:, None] & up[neighbors]

  # The correlation of two indicators; a device that never changes has none.
  mean = history.rounds_up / rounds
  mean_both = history.rounds_both_up / rounds
  deviation = np.sqrt(mean * (1 - mean))
  covariance = mean_both - mean[:, None] * mean[neighbors]
  scale = np.maximum(deviation[:, None] * deviation[neighbors], 1e-12)
  both_down = 1 - mean[:, None] - mean[neighbors] + mean_both
  alike = (covariance >= correlation * scale) | (both_down >= correlation)

  pairs = np.zeros((up.size, up.size), bool)
  np.put_along_axis(pairs, neighbors, alike, axis=1)
  return pairs | pairs.T


def _without_pairs(
  ranking: np.ndarray, pairs: np.ndarray, size: int
) -> np.ndarray:
  """Returns the first `size` devices of the ranking of which no two are a pair.

  >>> pairs = np.array([[False, True, False], [True, False, False], [False, False, False]])
  >>> _without_pairs(np.array([0, 1, 2]), pairs, 2)
  array([0, 2])
  """
  selected: list[int] = []
  for device in ranking.tolist():
    if len(selected) == size:
      break
    if not pairs[device, selected].any():
      selected.append(device)
  return np.array(selected, int)


def _nearest(latency: np.ndarray, count: int) -> np.ndarray:
  """Returns the other devices of least latency from each one, [n, count].

  >>> _nearest(np.array([[0, 2, 1], [1, 0, 1], [3, 2, 9]]), 1).tolist()
  [[2], [0], [1]]
  """
  nearest = np.empty((len(latency), count), int)
  order = None
  for device, row in enumerate(latency):
    if order is None or latency.strides[0]:  # Broadcast rows are sorted once.
      order = np.argsort(row, kind='stable')[: count + 1]
    nearest[device] = order[order != device][:count]
  return nearest

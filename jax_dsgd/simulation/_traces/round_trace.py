"""The trace of rounds: who took part in each, and when it ended."""

from __future__ import annotations

import dataclasses
from typing import Any, ClassVar

import numpy as np

from jax_dsgd._internal import costs
from jax_dsgd.simulation._traces.trace import Trace, describe


@dataclasses.dataclass(frozen=True, eq=False)
class RoundTrace(Trace):
  """The schedule of T rounds of W workers. Its arrays are read-only.

  Attributes:
    seconds: [T] float64, when each round ends; never decreases.
    active: [T, W] bool, who contributes to the round.
    steps: [T, W] int32, local steps of the contribution; 0 where not active.
    examples: [T, W] int32, batch size of each of these steps; 0 where not
      active.
    weight: [T, W] float32, weight in the average of the worker's group, >= 0; 0
      where not active.
    staleness: [T, W] int32, age of the contribution in rounds; 0 if it began in
      this round.
    group: [T, W] int32. Workers with equal numbers are averaged; -1 where not
      active.
    started: [T, W] float64, when the work that ended in this round began; nan
      if none ended.
    finished: [T, W] float64, when that work was done or canceled.
    tier: [T, W] int32, how many modules of the model the worker trained, while
      a server trained the others; 0, the default, for the whole model.

  Raises:
    ValueError: shapes or dtypes that disagree, or a value that breaks a rule
      above.

  >>> row = np.ones((1, 2))
  >>> RoundTrace(np.ones(1), row > 0, row, row, row / 2, 0 * row, 0 * row, 0 * row, row)
  RoundTrace(rounds=1, workers=2, seconds=1)
  """

  seconds: np.ndarray
  active: np.ndarray
  steps: np.ndarray
  examples: np.ndarray
  weight: np.ndarray
  staleness: np.ndarray
  group: np.ndarray
  started: np.ndarray
  finished: np.ndarray
  tier: Any = None

  dtypes: ClassVar[dict[str, str]] = {
    'seconds': 'float64',
    'active': 'bool',
    'steps': 'int32',
    'examples': 'int32',
    'weight': 'float32',
    'staleness': 'int32',
    'group': 'int32',
    'started': 'float64',
    'finished': 'float64',
    'tier': 'int32',
  }

  def __post_init__(self):
    if self.tier is None:
      object.__setattr__(self, 'tier', np.zeros(np.shape(self.active), int))
    self._freeze()
    shape = self.active.shape
    if len(shape) != 2 or shape[1] == 0:
      raise ValueError(
        f'RoundTrace: active must be of shape [T, W], got {list(shape)}'
      )
    for name in self.dtypes:
      actual = getattr(self, name).shape
      expected = shape[:1] if name == 'seconds' else shape
      if actual != expected:
        raise ValueError(
          f'RoundTrace: {name} must be of shape {list(expected)}, got {list(actual)}'
        )
    self._check_times()
    self._check_activity()
    self._check_intervals()

  def _check_activity(self) -> None:
    """Only active workers have steps, examples, a weight and a group."""
    idle = ~self.active
    wrong = ~np.isfinite(self.weight) | (self.weight < 0)
    self._require('weight', wrong, 'be finite and >= 0')
    wrong = idle & (self.weight > 0)
    self._require('weight', wrong, 'be 0 where not active')
    for name in ('steps', 'examples'):
      values = getattr(self, name)
      wrong = np.where(idle, values != 0, values < 1)
      self._require(name, wrong, 'be >= 1 where active, 0 elsewhere')
    wrong = np.where(idle, self.group != -1, self.group < 0)
    self._require('group', wrong, 'be >= 0 where active, -1 elsewhere')
    for name in ('staleness', 'tier'):
      self._require(name, getattr(self, name) < 0, 'be >= 0')

  def _check_intervals(self) -> None:
    """Work has a start and an end, or neither; that of active workers has both."""
    no_work = ~self.active & np.isnan(self.started) & np.isnan(self.finished)
    is_interval = (
      np.isfinite(self.started)
      & np.isfinite(self.finished)
      & (self.finished >= self.started)
    )
    wrong = ~is_interval & ~no_work
    self._require('finished', wrong, 'be >= started, or both be nan')

  def __repr__(self) -> str:
    return describe(self, 'rounds')

  @property
  def workers(self) -> int:
    """The number of workers W."""
    return self.active.shape[1]

  def server_bytes(self, up: float, down: float) -> np.ndarray:
    """Returns the bytes between each worker and a server, [W].

    Args:
      up: bytes that a worker sends per contribution.
      down: bytes that it receives before it begins.
    """
    return up * self.active.sum(axis=0) + down * np.isfinite(self.started).sum(
      axis=0
    )

  def pair_bytes(self, nbytes: float) -> np.ndarray:
    """Returns the bytes from each worker to each other, [W, W], for a ring all-reduce per group.

    In a group of g, in the order of its members, each sends `2 (g - 1) / g
    nbytes` to the next.

    Args:
      nbytes: the size of what is averaged.
    """
    total = np.zeros((self.workers, self.workers))
    for row in self.group:
      for members in members_of(row):
        g = members.size
        total[members, np.roll(members, -1)] += costs.link_bytes(
          'all-reduce', nbytes, g
        )
    return total


def members_of(group: np.ndarray) -> list[np.ndarray]:
  """Returns the members of each group of one row, in ascending order.

  >>> [members.tolist() for members in members_of(np.array([0, 2, -1, 0]))]
  [[0, 3], [1]]
  """
  return [
    np.flatnonzero(group == number) for number in np.unique(group[group >= 0])
  ]

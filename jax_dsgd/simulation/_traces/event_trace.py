"""The trace of a parameter server: pushes and pulls, in the order of time."""

from __future__ import annotations

import dataclasses
from typing import ClassVar

import numpy as np

from jax_dsgd._internal import checks
from jax_dsgd.simulation._traces.trace import Trace, describe


@dataclasses.dataclass(frozen=True, eq=False)
class EventTrace(Trace):
  """The schedule of E events of W workers at a parameter server. Its arrays are read-only.

  At an event a worker pushes its work, pulls the parameters, or pushes and then
  pulls. Each worker pulls at time 0, and before each push.

  Attributes:
    seconds: [E] float64, the time of the event at the server; never decreases.
    worker: [E] int32, who pushes or pulls.
    pushes: [E] bool.
    pulls: [E] bool.
    staleness: [E] int32, updates that the server applied between the pull of
      the work and its push; 0 without a push.
    steps: [E] int32, local steps of the pushed work; 0 without a push.
    examples: [E] int32, batch size of each of these steps; 0 without a push.
    started: [E] float64, when the pushed work began; equal to `seconds` without
      a push.
    workers: W.
    shard: [E] int32, the data shard of the pushed work, from 0 to W - 1; by
      default the worker's own.

  Raises:
    ValueError: shapes or dtypes that disagree, or a value that breaks a rule
      above.

  >>> EventTrace([0, 1.5], [0, 0], [False, True], [True, True], [0, 0], [0, 1], [0, 8], [0, 0], 1)
  EventTrace(events=2, workers=1, seconds=1.5)
  """

  seconds: np.ndarray
  worker: np.ndarray
  pushes: np.ndarray
  pulls: np.ndarray
  staleness: np.ndarray
  steps: np.ndarray
  examples: np.ndarray
  started: np.ndarray
  workers: int
  shard: np.ndarray = None  # pyright: ignore[reportAssignmentType]

  dtypes: ClassVar[dict[str, str]] = {
    'seconds': 'float64',
    'worker': 'int32',
    'pushes': 'bool',
    'pulls': 'bool',
    'staleness': 'int32',
    'steps': 'int32',
    'examples': 'int32',
    'started': 'float64',
    'shard': 'int32',
  }

  def __post_init__(self):
    object.__setattr__(
      self, 'workers', checks.integer('EventTrace: workers', self.workers)
    )
    if self.shard is None:
      object.__setattr__(self, 'shard', self.worker)
    self._freeze()
    for name in self.dtypes:
      shape = getattr(self, name).shape
      if len(shape) != 1 or shape != self.seconds.shape:
        raise ValueError(
          f'EventTrace: {name} must be of shape [E], got {list(shape)}'
        )
    self._check_times()

    # Numbers of workers and shards are below W; only pushes have steps and
    # examples.
    for name in ('worker', 'shard'):
      values = getattr(self, name)
      wrong = (values < 0) | (values >= self.workers)
      self._require(name, wrong, f'be from 0 to {self.workers - 1}')
    wrong = ~(self.pushes | self.pulls)
    self._require('pushes', wrong, 'be true where pulls is not')
    for name in ('steps', 'examples'):
      values = getattr(self, name)
      wrong = np.where(self.pushes, values < 1, values != 0)
      self._require(name, wrong, 'be >= 1 where pushes, 0 elsewhere')
    wrong = ~((self.started >= 0) & (self.started <= self.seconds))
    self._require('started', wrong, 'be from 0 to seconds')
    self._check_order()

  def __repr__(self) -> str:
    return describe(self, 'events')

  def link_bytes(self, up: float, down: float) -> np.ndarray:
    """Returns the bytes on the link between each worker and the server, [W].

    Args:
      up: bytes per push.
      down: bytes per pull.
    """
    nbytes = up * self.pushes + down * self.pulls
    return np.bincount(self.worker, weights=nbytes, minlength=self.workers)

  def _check_order(self) -> None:
    """Checks that pulls and pushes of each worker alternate, and that staleness follows from them.

    In `order`, the events of each worker are next to each other, so that the
    entry before an event is the previous event of the same worker.
    """
    order = np.argsort(self.worker, kind='stable')
    is_first = np.ones(order.size, bool)
    is_first[1:] = np.diff(self.worker[order]) != 0
    wrong = np.zeros(order.size, bool)
    wrong[order] = is_first & (self.pushes[order] | (self.seconds[order] > 0))
    self._require('pushes', wrong, 'begin with a pull at time 0')
    has_pulled = np.roll(self.pulls[order], 1)
    wrong[order] = ~is_first & (self.pushes[order] != has_pulled)
    self._require('pushes', wrong, 'follow a pull, and a pull a push')

    # Staleness: the updates before this push, less those before the worker's
    # previous event.
    updates = np.cumsum(self.pushes)
    expected = np.zeros(order.size, int)
    expected[order] = (updates - 1)[order] - np.roll(updates[order], 1)
    expected[~self.pushes] = 0
    wrong = expected != self.staleness
    if wrong.any():
      e = int(np.argmax(wrong))
      raise ValueError(
        f'EventTrace: staleness[{e}] must be {expected[e]}, the updates since worker '
        f'{self.worker[e]} pulled, got {self.staleness[e]}'
      )

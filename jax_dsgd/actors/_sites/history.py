"""The quorums of a run, and the traffic and times of its sites. Checkpoints store it."""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Mapping
from typing import Any, Self

import numpy as np

from jax_dsgd import simulation
from jax_dsgd.actors._sites.learner import Members


@dataclasses.dataclass
class History:
  """The record of a run.

  Attributes:
    changes: `[step, members, survivors]` for each quorum. `survivors` is None if it
      began at step 0 or from a checkpoint.
    segments: `[steps done, start, end, [[site, seconds of computation], ...]]`.
    totals: the metrics that add up, such as 'site0_bytes'.
  """

  changes: list[Any] = dataclasses.field(default_factory=list)
  segments: list[Any] = dataclasses.field(default_factory=list)
  totals: dict[str, float] = dataclasses.field(default_factory=dict)

  @classmethod
  def decoded(cls, array: np.ndarray) -> Self:
    """Undoes `encoded`."""
    stored = json.loads(np.asarray(array).tobytes())
    return cls(stored['changes'], stored['turns'], stored['totals'])

  def encoded(self) -> np.ndarray:
    """Returns the bytes of a JSON text, in which the segments are named 'turns'."""
    stored = {
      'changes': self.changes,
      'turns': self.segments,
      'totals': self.totals,
    }
    return np.frombuffer(json.dumps(stored).encode(), np.uint8)

  @property
  def seconds(self) -> float:
    """When the last segment ended."""
    return self.segments[-1][2] if self.segments else 0.0

  def add(self, name: str, amount: float) -> None:
    """Adds to one of the totals."""
    self.totals[name] = self.totals.get(name, 0.0) + amount

  def add_change(
    self, step: int, members: Members, survivors: Members | None
  ) -> None:
    """Records a new quorum, and drops the segments that were rolled back."""
    while self.segments and self.segments[-1][0] > step:
      self.segments.pop()
    self.changes.append([step, members, survivors])

  def add_segment(
    self, step: int, start: float, end: float, seconds: Mapping[int, float]
  ) -> None:
    """Records a segment, and how long each member computed in it."""
    for site, computed in seconds.items():
      self.add(f'site{site}_waiting_seconds', max(end - start - computed, 0))
    # A segment that only drained an exchange, or was aborted, may add no step.
    if step > (self.segments[-1][0] if self.segments else 0):
      by_site = [[site, round(x, 5)] for site, x in seconds.items()]
      self.segments.append([step, round(start, 5), round(end, 5), by_site])

  def text(self, members: Members) -> str:
    """Returns the bytes and the waiting time of some sites."""
    return '; '.join(
      f'site {x} has sent {self.totals.get(f"site{x}_bytes", 0) / 1e6:.3g} MB and waited '
      f'{self.totals.get(f"site{x}_waiting_seconds", 0):.3g} s'
      for x in members
    )

  def trace(self, workers: int, batch_size: int) -> simulation.RoundTrace:
    """Returns one round per segment, in which the members are active."""
    computed = np.full((len(self.segments), workers), np.nan)
    for row, (*_, by_site) in zip(computed, self.segments, strict=True):
      for site, seconds in by_site:
        if site < workers:  # The run may have resumed with fewer.
          row[site] = seconds
    steps, start, end = np.reshape([x[:3] for x in self.segments], (-1, 3)).T
    active = np.isfinite(computed)
    started = np.where(active, start[:, None], np.nan)
    return simulation.RoundTrace(
      seconds=end,
      active=active,
      steps=active * np.diff(steps, prepend=0).astype(int)[:, None],
      examples=active * batch_size,
      weight=active / np.maximum(active.sum(1, keepdims=True), 1),
      staleness=np.zeros_like(active, int),
      group=active - 1,
      started=started,
      finished=started + computed,
    )

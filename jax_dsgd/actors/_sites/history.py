"""The quorums of a run, and the traffic and times of its sites. Checkpoints store it."""

from __future__ import annotations

import collections
import copy
import dataclasses
import json
import secrets
from collections.abc import Mapping
from typing import Any, NamedTuple, Self

import numpy as np

from jax_dsgd import simulation
from jax_dsgd.actors._sites.learner import Members
from jax_dsgd.actors._sites.shares import Shares, Times

_QUORUMS = ('quorum', 'format 4')


class Origin(NamedTuple):
  """Describes a checkpoint of the shared state.

  Attributes:
    site: whose shared state it is.
    has_mean: whether its model is the mean over the members instead.
    repeats: the leaves that are left out, each with the name of an equal one.
  """

  site: int
  has_mean: bool
  repeats: Mapping[str, str] = {}


class Change(NamedTuple):
  """A new quorum, or a call on the members that changes their state.

  Attributes:
    step: the last commit.
    members: the sites concerned.
    survivors: those that have kept their rows. It is None if the quorum began at step 0 or
      from a checkpoint.
    event: 'quorum', 'format 4' for a quorum of that format, or the name of the call.
    origin: that of the checkpoint from which the quorum began.
    takes_over: that of the history at the time; None in a run of 0.3.0 or 0.4.0.
  """

  step: int
  members: Members
  survivors: Members | None
  event: str = 'format 4'
  origin: Origin | None = None
  takes_over: bool | None = None


@dataclasses.dataclass
class History:
  """The record of a run.

  Attributes:
    changes: all that `Sites.replay` must repeat, in order.
    segments: `[steps done, start, end, [[site, seconds of computation, batches], ...]]`.
    totals: the metrics that add up, such as 'site0_bytes'.
    whole_state: whether the run saves the whole state.
    origin: where the one row of its checkpoint is from; None for all members' rows.
    takes_over: whether its sites compute each other's batches.
    balance: the micro-batches in a site's batch, if the driver divides them.
    shares: how it has done that, in order.
    name: tells the run from others on the sites' disks.
    times: the last timings of the sites, from which the next shares follow.
  """

  changes: list[Change] = dataclasses.field(default_factory=list)
  segments: list[Any] = dataclasses.field(default_factory=list)
  totals: dict[str, float] = dataclasses.field(default_factory=dict)
  whole_state: bool = True
  origin: Origin | None = None
  takes_over: bool = False
  balance: int | None = None
  shares: list[Shares] = dataclasses.field(default_factory=list)
  name: str = dataclasses.field(default_factory=lambda: secrets.token_hex(8))
  times: Times = dataclasses.field(default_factory=dict)

  @classmethod
  def decoded(cls, array: np.ndarray) -> Self:
    """Undoes `encoded`. Runs of 0.3.0 have the whole state, and those of 0.4.0 take over."""
    stored = json.loads(np.asarray(array).tobytes())
    changes = [Change(*x) for x in stored['changes']]
    origin = stored.get('origin')
    return cls(
      [x._replace(origin=x.origin and Origin(*x.origin)) for x in changes],
      stored['turns'],
      stored['totals'],
      stored.get('whole_state', True),
      origin and Origin(*origin),
      stored.get('takes_over', 'whole_state' in stored),
      stored.get('balance'),
      [Shares(*x) for x in stored.get('shares', ())],
      stored.get('name', secrets.token_hex(8)),
      {int(site): x for site, x in stored.get('times', {}).items()},
    )

  def encoded(self) -> np.ndarray:
    """Returns the bytes of a JSON text, in which the segments are named 'turns'."""
    stored = dict(vars(self))
    stored['turns'] = stored.pop('segments')
    return np.frombuffer(json.dumps(stored).encode(), np.uint8)

  def copy(self, **fields: Any) -> Self:
    """Returns the history as it is now, with some fields replaced."""
    copies = {name: copy.copy(x) for name, x in vars(self).items()}
    return type(self)(**copies | fields)

  @property
  def members(self) -> Members:
    """The members of the last quorum."""
    quorums = (x for x in reversed(self.changes) if x.event in _QUORUMS)
    return tuple(next(quorums).members)

  @property
  def seconds(self) -> float:
    """When the last segment ended."""
    return self.segments[-1][2] if self.segments else 0.0

  def add(self, name: str, amount: float) -> None:
    """Adds to one of the totals."""
    self.totals[name] = self.totals.get(name, 0.0) + amount

  def add_change(self, change: Change) -> None:
    """Records a change, and drops the segments and shares that were rolled back."""
    while self.segments and self.segments[-1][0] > change.step:
      self.segments.pop()
    self.changes.append(change)
    self.drop_shares(change.step)

  def drop_shares(self, step: int) -> None:
    """Drops the shares that begin at a step or later."""
    while self.shares and self.shares[-1].step >= step:
      self.shares.pop()

  def add_segment(
    self,
    step: int,
    start: float,
    end: float,
    work: Mapping[int, tuple[float, float]],
  ) -> None:
    """Records a segment, with each member's seconds of computation and batches."""
    for site, (computed, batches) in work.items():
      self.add(f'site{site}_batches', batches)
      self.add(f'site{site}_waiting_seconds', max(end - start - computed, 0))
    # A segment that only drained an exchange, or was aborted, may add no step.
    if step > (self.segments[-1][0] if self.segments else 0):
      by_site = [[site, round(x, 5), n] for site, (x, n) in work.items()]
      self.segments.append([step, round(start, 5), round(end, 5), by_site])

  def metrics(self) -> dict[str, float]:
    """Returns the totals, with each site's share of the batches in place of their number."""
    totals = dict(sorted(self.totals.items()))
    batches = {k: totals.pop(k) for k in [*totals] if k.endswith('_batches')}
    return totals | {
      name.replace('batches', 'share'): x / (sum(batches.values()) or 1)
      for name, x in batches.items()
    }

  def text(self, members: Members) -> str:
    """Returns the share, the bytes and the waiting time of some sites."""
    total = collections.defaultdict(float, self.metrics())
    return '; '.join(
      f'site {x} has sent {total[f"site{x}_bytes"] / 1e6:.3g} MB and waited '
      f'{total[f"site{x}_waiting_seconds"]:.3g} s, with {total[f"site{x}_share"]:.0%} of the work'
      for x in members
    )

  def trace(self, workers: int, batch_size: int) -> simulation.RoundTrace:
    """Returns one round per segment, in which the members are active."""
    steps, start, end = np.reshape([x[:3] for x in self.segments], (-1, 3)).T
    steps = np.diff(steps, prepend=0).astype(int)
    computed = np.full((len(steps), workers), np.nan)
    examples = np.zeros(computed.shape, int)
    fewest = 1 / (self.balance or 1)
    for i, (*_, by_site) in enumerate(self.segments):
      for site, seconds, *batches in by_site:
        if site < workers:  # The run may have resumed with fewer.
          computed[i, site] = seconds
          per_step = batches[0] / steps[i] if batches else 1
          examples[i, site] = round(batch_size * max(per_step, fewest))
    active = np.isfinite(computed)
    started = np.where(active, start[:, None], np.nan)
    return simulation.RoundTrace(
      seconds=end,
      active=active,
      steps=active * steps[:, None],
      examples=examples,
      weight=active / np.maximum(active.sum(1, keepdims=True), 1),
      staleness=np.zeros_like(active, int),
      group=active - 1,
      started=started,
      finished=started + computed,
    )

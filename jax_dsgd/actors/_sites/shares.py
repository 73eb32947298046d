"""Divides the global batch among sites of unequal speed, in micro-batches.

The data of each site are a sequence of micro-batches, of which a step takes `per_site`. A site
computes its own first. Faster sites then take those that slower or absent ones leave, so the
global batch does not depend on the shares. If sites cannot read each other's data, each instead
goes through its own at its own pace.
"""

from __future__ import annotations

import statistics
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from jax_dsgd.actors._sites.learner import Members

Times = dict[int, list[tuple[float, float]]]  # by site; see `Dealer.measure`

_WINDOW = 3  # segments. One slow step changes no share.
_WORTHWHILE = 1.03  # the speedup for which the shares change


class Shares(NamedTuple):
  """Who computes which micro-batches, from a step on.

  Attributes:
    step: the first step.
    counts: by site, the micro-batches that it computes per step; 0 if it is absent.
    firsts: by site, the first micro-batch of its data that this step takes.
    is_pooled: whether sites read each other's data.
    by_speed: whether each site's data count by its share, as in runs stored by older releases.
  """

  step: int
  counts: Sequence[int]
  firsts: Sequence[int]
  is_pooled: bool
  by_speed: bool = True

  def firsts_at(self, step: int, per_site: int) -> list[int]:
    """Returns `firsts` for a later step."""
    return [
      first + (step - self.step) * (per_site if self.is_pooled else count)
      for first, count in zip(self.firsts, self.counts, strict=True)
    ]

  def of(self, site: int, step: int, per_site: int) -> list[tuple[int, int]]:
    """Returns the micro-batches of a site, each as whose data it is and its index there.

    >>> [Shares(0, [3, 1], [0, 0], True).of(site, 5, per_site=2) for site in (0, 1)]
    [[(0, 10), (0, 11), (1, 11)], [(1, 10)]]
    """
    firsts, count = self.firsts_at(step, per_site), self.counts[site]
    own = min(count, per_site) if self.is_pooled else count
    left = [
      (other, firsts[other] + i)
      for other, taken in enumerate(self.counts)
      for i in range(taken, per_site)
    ]
    start = sum(max(x - per_site, 0) for x in self.counts[:site])
    others = left[start : start + count - own]
    return [(site, firsts[site] + i) for i in range(own)] + others


class Dealer:
  """Measures the sites, and chooses the shares with which a step ends soonest."""

  def __init__(self, workers: int, per_site: int, times: Times):
    self._workers = workers
    self._per_site = per_site
    self._times = times

  def measure(
    self, site: int, micro_batch: float, rest: float, steps: int = 1
  ) -> None:
    """Adds to `times` a site's seconds per micro-batch, and those of the rest of a step."""
    earlier = self._times.get(site, [])
    # The mean over a round is no outlier, so it decides the median. The first one has compiled.
    votes = 2 if earlier and steps >= _WINDOW else 1
    self._times[site] = (earlier + [(micro_batch, rest)] * votes)[-_WINDOW:]

  def deal(
    self, last: Shares | None, step: int, members: Members, is_pooled: bool
  ) -> Shares:
    """Returns the shares from a step on, which are the last ones if they are still good."""
    times = self._estimates(members)

    def seconds(site, count):
      return count * times[site][0] + times[site][1]

    def longest(counts):
      return max(seconds(x, counts[x]) for x in members)

    counts = [int(x in members) for x in range(self._workers)]
    total = self._per_site * (self._workers if is_pooled else len(members))
    for _ in range(total - len(members)):
      counts[min(members, key=lambda x: seconds(x, counts[x] + 1))] += 1
    if last is None:
      firsts = [step * self._per_site] * len(counts)
      return Shares(step, counts, firsts, is_pooled, by_speed=False)
    fits = [*map(bool, last.counts)] == [*map(bool, counts)]
    if fits and last.is_pooled == is_pooled:
      is_good = longest(last.counts) <= _WORTHWHILE * longest(counts)
      if is_good or not self._times:  # Older checkpoints have no times.
        return last
    # The run may have resumed with another number of sites.
    firsts = last.firsts_at(step, self._per_site)[: len(counts)]
    firsts += [step * self._per_site] * (len(counts) - len(firsts))
    by_speed = last.by_speed and not last.is_pooled
    return Shares(step, counts, firsts, is_pooled, by_speed)

  def _estimates(self, members: Members) -> Mapping[int, tuple[float, float]]:
    """Returns what `measure` takes. A new site counts as the slowest."""
    known = {}
    for site in filter(self._times.get, members):
      micro_batch, rest = zip(*self._times[site], strict=True)
      # The rest of a step that has compiled says nothing.
      known[site] = statistics.median(micro_batch), min(rest) * (len(rest) > 1)
    slowest = max(known.values(), default=(1.0, 0.0))
    return {x: known.get(x, slowest) for x in members}

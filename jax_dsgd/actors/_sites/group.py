"""The members of a run as the driver knows them: its calls to them, and their commits."""

from __future__ import annotations

import collections
import itertools
import logging
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, NoReturn

from jax_dsgd.actors._sites import outliers, shares, site, stepper, transfers
from jax_dsgd.actors._sites.history import Change, History
from jax_dsgd.actors._sites.learner import (
  Learner,
  Members,
  require_weighted_mean,
)
from jax_dsgd.actors._sites.links import Quorum
from jax_dsgd.actors._sites.roster import Roster

_LOG = logging.getLogger('jax_dsgd.actors')
_WATCH_SECONDS = 0.5
# A method that skips steps would otherwise let one site stop all the others.
_MOST_NONFINITE = 5


class Group:
  """Calls sites, and keeps the invariants of `driver` when some are lost.

  Attributes:
    roster: all sites.
    history: the record of the run.
    members: the sites of the current quorum, or its survivors.
    has_quorum: whether the members can train.
    step: the steps that the members have taken.
    committed: those of them that no abort can undo.
    starts_round: whether a site may join at `step`.
    keeps_batch: whether the members also compute the batches of absent sites.
    has_own_data: whether a site has data that the others may not or cannot read.
    losses: by step, each member's loss.
    failure: one line about the error on all sites that has ended the run; else ''.
    before_failure: saves the run at that error, and returns a text about it.
  """

  def __init__(
    self, roster: Roster, learner: Learner, losses: dict[int, dict[int, float]]
  ):
    self.roster = roster
    self.history = History()
    self.members: Members = ()
    self.has_quorum = False
    self.step = 0
    self.committed = 0
    self.starts_round = False
    self.keeps_batch = True
    self.has_own_data = learner.has_own_data
    self.losses = losses
    self.failure = ''
    self.before_failure: Callable[[], str] = str
    self._learner = learner
    require_weighted_mean(learner)
    self._quorum_id = 0
    self._labels = itertools.count(1)
    self._lost_at: dict[int, int] = {}  # by site, the furthest step of a loss
    self._outliers = outliers.Outliers()
    self._obstacles: dict[Members, str] = {}
    self._origin = time.monotonic()

  @property
  def _dealer(self) -> shares.Dealer:
    per_site = self._learner.balance or 1
    return shares.Dealer(self._learner.workers, per_site, self.history.times)

  def set_clock(self) -> None:
    """Lets `now` continue from the end of the history."""
    self._origin = time.monotonic() - self.history.seconds

  def now(self) -> float:
    """Returns the seconds since step 0, without those between two drivers."""
    return time.monotonic() - self._origin

  def call(self, name: str, arguments: Mapping[int, Any]) -> dict[int, Any]:
    """Calls some sites. Losing any of them, even a candidate, aborts the quorum.

    A site that raises is lost too, unless no other is left. Then this raises its error.
    """
    results = self.roster.call(name, arguments, self._quorum_id)
    failed = {k: x for k, x in results.items() if isinstance(x, site.Failure)}
    results = {k: x for k, x in results.items() if k not in failed}
    others = set(self.members) - arguments.keys()
    if failed and not results and not others:
      self._fail(failed, can_save=name not in ('start', 'reconfigure'))
    for index, failure in failed.items():
      reason = f'failed with {stepper.described(failure.error)}'
      self.roster.restart(index, reason)
    self.lose(arguments.keys() - results.keys())
    return results

  def call_members(self, name: str, *args: Any) -> dict[int, Any]:
    """Calls all members with the same arguments."""
    return self.call(name, dict.fromkeys(self.members, args))

  def lose(self, sites: Collection[int]) -> None:
    """Aborts the quorum without these sites, if there are any."""
    for index in sites:
      self._outliers.forget(index)
      self._lost_at[index] = max(self.step, self._lost_at.get(index, 0))
    if sites:
      self.members = tuple(x for x in self.members if x not in sites)
      self.has_quorum = False
      self.step = self.committed

  def obstacle(self, members: Members) -> str | None:
    """Returns why the method cannot run on these sites, or ''; None if one was lost meanwhile."""
    if members not in self._obstacles:
      # Each site traces the method for these members, which may raise there.
      answers = self.call('obstacle', dict.fromkeys(members, [members]))
      if len(answers) < len(members):
        return None
      self._obstacles[members] = max(answers.values())
    return self._obstacles[members]

  def form(self, change: Change, *, has_caught_up: bool = False) -> bool:
    """Forms a quorum, whose new sites have received their state; returns whether it holds."""
    members, survivors = change.members, change.survivors
    self._quorum_id += 1
    self.members = members
    self.step = self.committed = change.step
    self.has_quorum = True
    peers = {index: self.roster.address(index) for index in members}
    is_old = change.event == 'format 4'
    takes_over = change.takes_over
    if takes_over is None:
      takes_over = not is_old and self._learner.takes_over is not False
    quorum = Quorum(self._quorum_id, change.step, peers, is_old, takes_over)
    if survivors is None:
      answers = self.call_members('start', quorum)
    else:
      answers = self.call_members(
        'reconfigure', quorum, survivors, has_caught_up
      )
    if not self.has_quorum:
      # The abort may have interrupted any new site, so these must join again.
      self.members = tuple(x for x in self.members if x in (survivors or ()))
      return False
    self.history.add_change(change)
    self.keeps_batch = all(answers.values())
    is_stored = self._learner.takes_over is None and not takes_over
    self.has_own_data = self._learner.has_own_data or is_stored
    # Otherwise it is unknown until the members report again.
    self.starts_round = survivors is None and not change.step
    return True

  def new_label(self) -> int:
    """Returns a label for an offer."""
    return next(self._labels)

  def offers(self, index: int, label: int) -> list[transfers.Offer]:
    """Returns what the processes of a site hold under a label."""
    return [transfers.Offer(x, label) for x in self.roster.shelves(index)]

  def offer(
    self, sites: Collection[int], kind: site.Kind
  ) -> dict[int, list[transfers.Offer]] | None:
    """Lets members offer leaves of the last commit; None if one was lost."""
    label = self.new_label()
    offers = {index: self.offers(index, label) for index in sites}
    arguments = dict.fromkeys(sites, (self.committed, label, kind))
    if len(self.call('offer', arguments)) == len(sites):
      return offers
    for offer in itertools.chain(*offers.values()):
      offer.endpoint.submit('drop', label)
    return None

  def watch(
    self, transfer: transfers.Transfer, meanwhile: Callable[[], object] = str
  ) -> None:
    """Waits for a transfer, and notices the members that are lost meanwhile."""
    while not transfer.wait(_WATCH_SECONDS):
      self.call_members('ping')
      meanwhile()

  def run_segment(
    self, stop: int, *, drain: bool, recorded: shares.Shares | None = None
  ) -> None:
    """Lets the members train up to their next exchange, and commits what has finished."""
    start = self.now()
    history = self.history
    last = history.shares[-1] if history.shares else None
    dealt = recorded or last
    if history.balance and not recorded and stop > self.step:
      is_pooled = history.takes_over and self.keeps_batch
      dealt = self._dealer.deal(last, self.step, self.members, is_pooled)
    if dealt and dealt is not last:
      history.drop_shares(dealt.step)
      history.shares.append(dealt)
    reports: Mapping[int, site.Report] = self.call_members(
      'advance', stop, self.committed, drain, dealt
    )
    if not reports:  # All members were lost.
      return

    # Commit. After an abort, the survivors resume here.
    self.committed = min(x.committable for x in reports.values())
    self.step = self.committed
    if self.has_quorum:
      # The members agree on their step, and may be ahead of an exchange in flight.
      (self.step,) = {x.step for x in reports.values()}
      self.starts_round = all(x.starts_round for x in reports.values())
    self._record(reports, start)
    self._judge(reports)
    if self.has_quorum and all(x.losses for x in reports.values()):
      self._outliers.warn_of_gradients(reports)
      self._drop_runaway(reports)

  def repeat_steps(self, stop: int, recorded: Sequence[shares.Shares]) -> None:
    """Trains and commits up to a step, with the shares of an earlier run."""
    while self.committed < stop:
      self._outliers = outliers.Outliers()  # Only the history drops sites.
      begun = sum(x.step <= self.step for x in recorded)
      end = min([stop, *(x.step for x in recorded[begun:])])
      self.run_segment(
        end, drain=True, recorded=recorded[begun - 1] if begun else None
      )

  def _record(self, reports: Mapping[int, site.Report], start: float) -> None:
    """Records losses, traffic and times."""
    losses = collections.defaultdict(dict)
    for index, report in reports.items():
      for step, loss in report.losses.items():
        # A site that was lost has reported nothing.
        weights = [x.weight for x in reports.values() if step in x.losses]
        losses[step][index] = loss * (
          report.weight * len(weights) / sum(weights)
        )
      self.history.add(f'site{index}_bytes', report.sent)
      self.history.add('bytes_received', report.received / len(reports))
      if report.losses and self.history.balance:
        times = self.roster.times(index, report)
        self._dealer.measure(index, *times, len(report.losses))
      for note in report.notes:
        _LOG.warning('site %d %s', index, note)
        self.keeps_batch, self.has_own_data = False, True
    self.losses |= losses
    work = {index: (x.seconds, x.batches) for index, x in reports.items()}
    self.history.add_segment(self.step, start, self.now(), work)

  def _judge(self, reports: Mapping[int, site.Report]) -> None:
    """Drops sites whose gradients stay bad, and forgives those that have finished a round."""
    has_healthy = any(not x.nonfinite for x in reports.values())
    for index, report in reports.items():
      is_further = self.committed > self._lost_at.get(index, 0)
      if has_healthy and report.nonfinite >= _MOST_NONFINITE:
        reason = f'had no finite gradient for {report.nonfinite} steps'
        self.roster.restart(index, reason)
        self.lose([index])
      elif is_further and report.starts_round and not report.nonfinite:
        self.roster.losses[index] = 0

  def _drop_runaway(self, reports: Mapping[int, site.Report]) -> None:
    """Restarts a site whose pseudo-gradient would spoil all models, before its commit."""
    if (index := self._outliers.runaway(reports)) is not None:
      self.committed = min(self.committed, self.step - self.starts_round)
      reason = 'has suddenly moved much further from the anchor than all others'
      self.roster.restart(index, reason)
      self.lose([index])

  def _fail(
    self, failed: Mapping[int, site.Failure], *, can_save: bool
  ) -> NoReturn:
    """Saves the state of the sites that came furthest, and raises their error."""
    step = max(x.committable for x in failed.values())
    last = {k: x.error for k, x in failed.items() if x.committable == step}
    error = last[min(last)]
    if not self.failure:  # Otherwise the attempt to save has failed.
      self.failure = f'all sites failed with {stepper.described(error)}'
      self.members = tuple(x for x in self.members if x in last)
      self.has_quorum = False
      self.step = self.committed = step
      if can_save and self.members:
        self.failure += self.before_failure()
      error.add_note(self.failure)
    raise error

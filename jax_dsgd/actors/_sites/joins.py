"""Heals the sites that join, from the first member, which is their *donor*.

If the download is short, or no quorum can train, the members wait and the copy is exact.
Otherwise they train on, and the joiners `catch_up` at the start of a later round. A transfer
that fails costs the joiner, and never the donor.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping, Sequence

from jax_dsgd.actors._sites import site, transfers
from jax_dsgd.actors._sites.group import Group
from jax_dsgd.actors._sites.history import Change
from jax_dsgd.actors._sites.learner import Members

_LOG = logging.getLogger('jax_dsgd.actors')


class Joins:
  """At most one download at a time, for all sites that were ready when it began.

  Attributes:
    has_caught_up: whether the last joiners have received a difference besides the state.
  """

  def __init__(self, group: Group, meanwhile: Callable[[], object]):
    self._group = group
    self._meanwhile = meanwhile  # is called while the driver waits
    self._transfer: transfers.Transfer | None = None
    self._donor = 0
    self.has_caught_up = False

  @property
  def has_begun(self) -> bool:
    """Whether the members have trained on during a download."""
    return self._transfer is not None

  @property
  def is_downloading(self) -> bool:
    """Whether that download is still running."""
    return self._transfer is not None and not self._transfer.wait(0)

  def cancel(self) -> None:
    """Forgets the download, if any."""
    if self._transfer is not None:
      self._transfer.cancel()
    self._transfer = None

  def heal(
    self, ready: Members, *, is_exact: bool = False
  ) -> Mapping[int, int]:
    """Begins or completes a download at the last commit.

    Args:
      ready: the members, and the sites that may join.
      is_exact: whether the members wait however long it takes.

    Returns:
      The sites that now have the state of this step, with the bytes that each has received.
    """
    group = self._group
    self.has_caught_up = self._transfer is not None
    if self._transfer is not None:
      downloaded = self._completed(self._transfer)
      self._transfer = None
      return self._caught_up(downloaded) if downloaded else {}

    self._donor = group.members[0]
    offers = group.offer([self._donor], 'shared')
    if offers is None:
      return {}
    joiners = [x for x in ready if x not in group.members]
    transfer = self._send(offers[self._donor], joiners, site.STATE)
    if is_exact or not group.has_quorum or transfer.wait(group.roster.patience):
      return self._completed(transfer)
    _LOG.info(
      'step %d: the sites %s download from site %d, while the members train on',
      group.step,
      joiners,
      self._donor,
    )
    self._transfer = transfer
    self.repeat(Change(group.committed, group.members, None, 'keep_base'))
    return {}

  def repeat(self, change: Change, label: int | None = None) -> None:
    """Records a call that changes the members' state, and makes it. No abort can stop it."""
    self._group.history.add_change(change)
    arguments = {
      index: [change.step, label]
      if index == self._donor and label
      else [change.step]
      for index in change.members
    }
    self._group.call(change.event, arguments)

  def _caught_up(self, downloaded: Mapping[int, int]) -> Mapping[int, int]:
    """Sends what has changed during the download, while the members wait."""
    group = self._group
    label = group.new_label()
    offers = group.offers(self._donor, label)
    self.repeat(Change(group.committed, group.members, None, 'catch_up'), label)
    if self._donor not in group.members:
      return {}
    sent = self._completed(self._send(offers, [*downloaded], site.DIFFERENCE))
    return {index: downloaded[index] + x for index, x in sent.items()}

  def _send(
    self, offers: Sequence[transfers.Offer], joiners: Sequence[int], label: str
  ) -> transfers.Transfer:
    sinks = {index: self._group.roster.shelves(index) for index in joiners}
    return transfers.send(dict.fromkeys(joiners, offers), sinks, label)

  def _completed(self, transfer: transfers.Transfer) -> Mapping[int, int]:
    """Waits for a transfer, and drops the joiners that it has not reached."""
    group = self._group
    group.watch(transfer, self._meanwhile)
    results = transfer.result()
    failed = {k: x for k, x in results.items() if isinstance(x, Exception)}
    if failed:
      group.call_members('ping')  # The cause may be a donor that is gone.
    if self._donor not in group.members:
      return {}
    for index, error in failed.items():
      group.roster.restart(index, f'did not receive the state, since {error}')
    return {k: x for k, x in results.items() if k not in failed}

"""Brings the state of the members to the driver while they train on, and saves it."""

from __future__ import annotations

import contextlib
import itertools
import logging
import time
from collections.abc import Callable
from concurrent import futures
from typing import NamedTuple

from jax_dsgd import checkpoint
from jax_dsgd.actors._shared import connection
from jax_dsgd.actors._sites import learner as learner_lib
from jax_dsgd.actors._sites import replicas, site, storage, transfers
from jax_dsgd.actors._sites.group import Group
from jax_dsgd.actors._sites.history import History, Origin
from jax_dsgd.actors._sites.learner import Members

_LOG = logging.getLogger('jax_dsgd.actors')
_ATTEMPTS = 3  # of a download that fails in a row, although no site is lost


class Request(NamedTuple):
  """What a download brings.

  Attributes:
    whole: the rows of all members. Then the other fields do not matter.
    site: the member whose shared state it brings, if any.
    mean: the mean of the members' models.
  """

  whole: bool = False
  site: int | None = None
  mean: bool = False


class _Running(NamedTuple):
  step: int
  members: Members
  history: History
  transfer: transfers.Transfer


class Saver:
  """Runs at most one download at a time. No site is ever dropped because of it.

  Attributes:
    checkpoints: where it saves; None for nowhere.
    on_save: is called before each checkpoint.
    is_due: whether the last checkpoint has failed, or is `seconds` old.
    seconds: see `Records.checkpoint_seconds`.
  """

  def __init__(
    self,
    group: Group,
    learner: learner_lib.Learner,
    witness: replicas.Witness,
    needs_all: bool,
  ):
    """With `needs_all`, a part of the state is lost with any member."""
    self._needs_all = needs_all
    self.checkpoints: checkpoint.Checkpoints | None = None
    self.on_save: Callable[[], object] = str
    self.is_due = False
    self.seconds: float | None = None
    self._ended = time.monotonic()  # the last checkpoint
    self._storing: transfers.Transfer | None = None
    self._group = group
    self._learner = learner
    self._witness = witness
    self._running: _Running | None = None
    self._saved = 0  # the newest step that it has saved
    self._failures = 0
    self._has_failed_write = False

  @property
  def is_running(self) -> bool:
    """Whether a checkpoint is on its way to the driver."""
    return self._running is not None

  def is_saved(self) -> bool:
    """Whether the last commit needs no checkpoint."""
    if self.checkpoints is None or self._group.committed <= self._saved:
      return True
    return not self._saved and self._group.committed <= (
      self.checkpoints.latest_step() or 0
    )

  def request(self, *, mean: bool = False) -> Request:
    """Returns what a checkpoint holds now. The whole state needs all of the last quorum."""
    group = self._group
    if group.history.whole_state and group.members == group.history.members:
      return Request(whole=True)
    # After a failure, ask another site.
    asked = group.members[self._failures % len(group.members)]
    return Request(site=asked, mean=mean)

  def begin(self) -> None:
    """Starts a checkpoint of the last commit, unless one is running."""
    self.is_due = False
    self._ended = time.monotonic()
    if self._running is not None:
      _LOG.info(
        'step %d is not saved, since step %d is still on its way',
        self._group.committed,
        self._running.step,
      )
    elif not (self.is_saved() or self._witness.keeps_all()):
      self.is_due = True
    elif not self.is_saved():
      self._running = self._start(self.request(), stores=True)
      self.is_due = self._running is None
      self.poll(None if self._group.roster.patience is None else 0)

  def poll(self, seconds: float | None = 0) -> None:
    """Saves the running checkpoint, if its download ends within some time."""
    if self._running is not None and self._running.transfer.wait(seconds):
      running, self._running = self._running, None
      state = self._result(running)
      self.is_due = state is None
      if state is not None:
        self._save(running, state)
    is_old = self.seconds and time.monotonic() > self._ended + self.seconds
    if is_old and not self._running and self._group.starts_round:
      self.is_due = not self.is_saved()

  def check_write(self) -> None:
    """Makes a checkpoint due if the storage has failed to write the last one."""
    if self.checkpoints is not None and self.checkpoints.has_failed():
      self._saved = 0
      self.is_due = self._has_failed_write = True

  def flush(self) -> None:
    """Waits for the running checkpoint if it is of the last commit; else cancels it."""
    self.poll()
    if (
      self._running is not None and self._running.step == self._group.committed
    ):
      self._group.watch(self._running.transfer)
      self.poll()
    self.cancel()

  def cancel(self) -> None:
    """Gives up the running checkpoint, if any."""
    if self._running is not None:
      self._running.transfer.cancel()
    self._running = None

  def download(
    self, request: Request, *, saves: bool, is_last: bool = False
  ) -> storage.State | None:
    """Waits for a download of the last commit; None if it must be tried again.

    After the last one of a run, the sites remove their copies.

    Raises:
      connection.LostError: it keeps failing, although the members answer.
      FloatingPointError: a model to save that is not finite.
    """
    group = self._group
    members = group.members
    if saves:
      self.flush()
      if not self._witness.keeps_all() or group.members != members:
        return None
    stores = saves and not (is_last or self.is_saved())
    if (running := self._start(request, stores=stores)) is None:
      return None
    group.watch(running.transfer)
    state = self._result(running)
    if state is not None and saves and not self.is_saved():
      self._save(running, state)
    if self._storing is not None:
      group.watch(self._storing)
    if is_last and state is not None and group.roster.is_remote:
      self._forget()
    return state

  def save_before_the_end(self) -> str:
    """Saves the survivors' last commit, if it can; returns a text about the newest checkpoint."""
    group = self._group
    if self.checkpoints is None:
      return ''
    # The error that ends the run matters more than one of this attempt.
    with contextlib.suppress(Exception):
      self.flush()
      needed = len(group.history.members) if self._needs_all else 1
      while len(group.members) >= needed and not self.is_saved():
        self.download(self.request(), saves=True)
    step = self.checkpoints.latest_step()
    return f'; step {step} is saved' if step else ''

  def _store(self, request: Request) -> bool:
    """Lets all members write what a resume would send them; returns False if one was lost."""
    group = self._group
    if (
      not group.roster.is_remote or self._storing and not self._storing.wait(0)
    ):
      return True
    offered = group.offer(group.members, 'whole' if request.whole else 'shared')
    if offered is None:
      return False
    assert self.checkpoints is not None
    steps = group.committed, self.checkpoints.latest_step() or 0
    place = group.history.name, *steps

    def store(index, offer):
      with contextlib.suppress(transfers.TransferError):  # The site is lost.
        if reason := offer.endpoint.call('store', offer.label, *place):
          _LOG.warning('site %d keeps no copy of the state: %s', index, reason)

    offers = [(k, x) for k, by_process in offered.items() for x in by_process]

    def work(_):
      with futures.ThreadPoolExecutor(len(offers)) as threads:
        list(threads.map(store, *zip(*offers, strict=True)))

    self._storing = transfers.Transfer(work, [x for _, x in offers])
    return True

  def _forget(self) -> None:
    for index in self._group.members:
      for endpoint in self._group.roster.shelves(index):
        with contextlib.suppress(transfers.TransferError):
          endpoint.call('forget', self._group.history.name)

  def _start(self, request: Request, *, stores: bool) -> _Running | None:
    """Lets the sites offer their leaves, and starts the thread; None if one was lost."""
    group = self._group
    members = group.members
    if stores and not self._store(request):
      return None
    wanted: dict[site.Kind, Members] = (
      {'whole': members} if request.whole else {}
    )
    if not request.whole and request.site is not None:
      wanted['shared'] = (request.site,)
    if not request.whole and request.mean:
      wanted['model'] = members
    offers = {}
    for kind, sites in wanted.items():
      if (offered := group.offer(sites, kind)) is None:
        return None
      offers[kind] = list(offered.values())
    like = learner_lib.row_shapes(self._learner, group.history.members)

    def work(transfer):
      download = storage.Download(transfer, like)
      if request.whole:
        state = storage.State(download.rows(offers['whole']))
      else:
        named = (
          {**download.named(*offers['shared'])} if 'shared' in offers else {}
        )
        named |= download.mean(offers['model']) if request.mean else {}
        state = storage.State(named=named)
      return state, storage.is_finite(state), download.nbytes

    origin = None if request.whole else Origin(request.site or 0, request.mean)
    read = [x for by_site in offers.values() for x in itertools.chain(*by_site)]
    history = group.history.copy(origin=origin)
    transfer = transfers.Transfer(work, read)
    return _Running(group.committed, members, history, transfer)

  def _result(self, running: _Running) -> storage.State | None:
    try:
      state, _, nbytes = running.transfer.result()
    except transfers.TransferError as error:
      _LOG.warning(
        'step %d: the download has failed, since %s', running.step, error
      )
      self._failures += 1
      self._group.call_members('ping')
      if self._group.members == running.members and self._failures >= _ATTEMPTS:
        raise connection.LostError(
          'the driver cannot download the state of the sites'
        ) from error
      return None
    self._failures = 0
    _LOG.info(
      'step %d: the driver has downloaded %.3g MB of state',
      running.step,
      nbytes / 1e6,
    )
    return state

  def _save(self, running: _Running, state: storage.State) -> None:
    assert self.checkpoints is not None
    _, is_finite, _ = running.transfer.result()
    if not is_finite:
      raise FloatingPointError(
        f'the model is not finite at step {running.step}'
      )
    self.on_save()
    storage.save(self.checkpoints, running.step, state, running.history)
    if self._has_failed_write or self.checkpoints.is_permanent(running.step):
      self.checkpoints.latest_step()  # Waits, and raises if the write fails.
      self._has_failed_write = False
    self._saved = running.step
    self._ended = time.monotonic()

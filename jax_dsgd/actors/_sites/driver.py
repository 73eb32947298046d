"""The driver of sites: it forms quorums, and commits their steps.

A *quorum* is the set of sites that train together, its *members*, under an id that
grows with every reconfiguration. The driver calls all members at once. In one such
*segment* they train up to their next exchange, send their payloads directly to each
other, and report. The driver then *commits* the steps whose exchanges have finished
with finite results on every member that reported. If a site is lost during any call, the quorum is
*aborted*: the survivors stop waiting for messages, and roll back to the last commit.
A site that joins *heals*: it copies the shared state of a survivor, see `joins`.

States, in which `Group.has_quorum` is true only in the first:

    training   a site is lost, or raises           -> aborted
               a new site is ready between rounds  -> commit all steps, begin its download
               its download has ended              -> commit all steps, heal it -> training
               an absent site has data of its own  -> commit all steps -> aborted
    aborted    the survivors can train alone       -> roll back -> training
               otherwise                           -> save -> waiting
    waiting    enough sites are ready              -> roll back, heal the new ones -> training
               the same, but state was lost        -> restore the checkpoint -> training

State is lost if no member survives, or if the method shards it over the sites. A run
begins in `waiting`, without members.

Invariants:

1. `committed <= step`. Only restoring a checkpoint undoes a committed step.
2. While training, all members have taken `step` steps. After an abort, `step` is
   `committed`, and the survivors may be further until they are reconfigured.
3. Every survivor can return to step `committed`. It is at that step, or the step has
   an exchange, and it has kept its row from before it. See `Site.advance`.
4. Every message carries the id of its quorum, and is read only in that quorum.
5. Evaluations, downloads and checkpoints see only committed steps. Losses and metrics
   do not wait for a commit; a repeated step replaces its losses.
6. A change of members enters the history once all members have completed it. These
   changes, the calls of a catch-up and the `shares` are all that `replay` needs.
7. A site that holds the state is dropped only for its own fault, never for a slow
   transfer. The last one is not dropped for an error: the run is saved, and ends.
8. The members' models are compared regularly, and before one is evaluated, saved or sent.
"""

from __future__ import annotations

import contextlib
import logging
import os
from collections.abc import Callable, Mapping, Sequence
from typing import Self

from jax_dsgd import checkpoint, clusters, simulation
from jax_dsgd._internal import checks, membership
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.actors._shared import connection, records, speeds
from jax_dsgd.actors._sites import (
  admission,
  replicas,
  roster,
  rows,
  run_defaults,
  site,
  storage,
)
from jax_dsgd.actors._sites import learner as learner_lib
from jax_dsgd.actors._sites.group import Group
from jax_dsgd.actors._sites.history import Change, History
from jax_dsgd.actors._sites.joins import Joins
from jax_dsgd.actors._sites.learner import Members
from jax_dsgd.actors._sites.saver import Request, Saver

_LOG = logging.getLogger('jax_dsgd.actors')


class _SiteLostError(Exception):
  """A site was lost while the driver checked a candidate quorum."""


class Sites:
  """Runs a `Learner` on the sites that are connected, for a training loop of your own.

  Use it as a context manager, which waits for the first sites, and call `start`.
  `train_across_sites` describes what happens when members change.

  Attributes:
    learner: the driver's own.
    losses: by step, each member's loss. Remove those that you have read.
  """

  def __init__(
    self,
    source: roster.Source,
    pool: roster.Launcher,
    *,
    min_sites: int | None = None,
    shards: int | Sequence[int] = 1,
    hosts: int = 1,
    params: PyTree = None,
    frozen: PyTree = None,
    learner: learner_lib.Learner | None = None,
  ):
    """Starts nothing.

    Args:
      source: builds the learner, in each process.
      pool: where the sites run.
      min_sites: see `train_across_sites`.
      shards: see `train_across_sites`.
      hosts: see `train_across_sites`.
      params: the initial parameters, if the driver sends them.
      frozen: the frozen leaves that the sites must have, if the driver knows them.
      learner: the result of `source`, if you have it.
    """
    self.learner = learner = learner or source()
    self.losses: dict[int, dict[int, float]] = {}
    everyone = tuple(range(learner.workers))
    state = learner_lib.row_shapes(learner, everyone)['state']
    self._lost_part = membership.lost_with_a_worker(state)
    self._min_sites = admission.minimum(
      min_sites, len(everyone), self._lost_part
    )
    self._first_minimum = min_sites or len(everyone)
    self._shards = shards = admission.per_site(shards, len(everyone), hosts)
    self._open_roster = lambda: pool.sites(source, learner, shards, hosts)
    self._initial = storage.State(named=rows.on_host({'params': params}))
    self._frozen = frozen
    self._group: Group = None  # type: ignore  # until it is entered
    self._whole_state: bool | None = None
    self._target = 0  # the steps that the caller has asked for

  def __enter__(self) -> Self:
    self._roster = self._open_roster()
    self._group = Group(self._roster, self.learner, self.losses)
    self._witness = witness = replicas.Witness(self._group, self.learner)
    self._saver = Saver(
      self._group, self.learner, witness, bool(self._lost_part)
    )
    self._group.before_failure = self._saver.save_before_the_end
    self._joins = Joins(self._group, meanwhile=self._saver.poll)
    self._admission = admission.Admission(
      self._roster, self.learner, self._frozen
    )
    try:
      self._admission.wait_for(self._first_minimum)
    except BaseException:
      self._roster.close()
      raise
    return self

  def __exit__(self, *exception: object) -> None:
    self._saver.cancel()
    self._joins.cancel()
    self._roster.close()

  @property
  def members(self) -> Members:
    """The sites of the current quorum."""
    return self._group.members if self._group else ()

  @property
  def restarts(self) -> int:
    """How many sites were lost since this object was entered."""
    return self._roster.restarted

  @property
  def batches(self) -> int:
    """The batches per step: those of the members, and those that they take over."""
    return (
      self.learner.workers if self._group.keeps_batch else len(self.members)
    )

  @property
  def failure(self) -> str:
    """One line about the error on all sites that has ended the run; else ''."""
    return self._group.failure if self._group else ''

  def start(
    self,
    checkpoints: checkpoint.Checkpoints | None = None,
    *,
    whole_state: bool | None = None,
    on_save: Callable[[], object] = str,
    checkpoint_seconds: float | None = records.CHECKPOINT_SECONDS,
  ) -> int:
    """Begins at the newest checkpoint, or without one at step 0; returns that step.

    Args:
      checkpoints: where the run is saved, also when it must wait for sites, and when all fail.
      whole_state: see `train_across_sites`.
      on_save: is called before each checkpoint.
      checkpoint_seconds: see `Records`.
    """
    self._saver.checkpoints = self._witness.checkpoints = checkpoints
    self._saver.seconds = None if checkpoints is None else checkpoint_seconds
    self._saver.on_save = on_save
    self._whole_state = bool(self._lost_part) or whole_state
    self._ensure_quorum()
    self._target = self._group.step
    self._group.set_clock()
    return self._target

  def advance(
    self,
    stop: int,
    *,
    settle: bool = False,
    should_stop: Callable[[], object] = bool,
  ) -> int:
    """Trains until `stop` steps are taken; with `settle`, until they are also committed.

    It returns the step, which is an earlier one if `should_stop` was true after an exchange.
    """
    self._target = checks.integer('stop', stop, at_least=self._target)
    group = self._group
    while (
      not group.has_quorum or (group.committed if settle else group.step) < stop
    ):
      self._ensure_quorum()
      group.run_segment(stop, drain=settle or self._saver.is_due)
      if should_stop():
        self._target = stop = group.step
    return stop

  def metrics(self) -> dict[str, float]:
    """Returns the mean of the members' `Learner.metrics`, and each site's traffic and share."""
    measured = learner_lib.combined(self._ask_members('metrics', settle=False))
    measured['members'] = len(self.members)
    measured['training_seconds'] = self._group.now()
    return measured | self._group.history.metrics()

  def evaluate(self, *, mean_model: bool = False) -> dict[str, float]:
    """Returns the mean of the members' `Learner.evaluate`, and the worst of each `*_worst`.

    It adds `replica_distance`, and first restarts a site whose model the majority contradicts.

    Args:
      mean_model: whether all metrics but `*_worst` are those of the mean of the members' models.
        If their own metrics differ, this takes one dense all-reduce.
    """
    self.advance(self._target, settle=True)
    distance = self._witness.compare()
    by_site = self._ask_members('evaluate', settle=True)
    measured = learner_lib.combined(by_site)
    if mean_model and any(x != by_site[0] for x in by_site):
      worst = {k: x for k, x in measured.items() if k.endswith('_worst')}
      by_site = self._ask_members('evaluate_mean', settle=True)
      measured = learner_lib.combined(by_site) | worst
    group = self._group
    _LOG.info('step %d: %s', group.step, group.history.text(group.members))
    return measured | {'replica_distance': distance}

  def checkpoint(self, *, wait: bool = False) -> None:
    """Saves the current step. Without `wait`, it travels while the sites train on.

    Such a checkpoint is skipped if the one before it is still on its way. Training waits
    for a permanent one, which is never skipped.
    """
    self.advance(self._target, settle=True)
    saved = self._saver.checkpoints
    if not (wait or saved and saved.is_permanent(self._target)):
      self._saver.begin()
      return
    self._saver.flush()
    if not self._saver.is_saved():
      self._download(self._saver.request, saves=True)

  def finish(self, *, will_resume: bool = False) -> PyTree:
    """Saves the last step, and returns rows whose mean is the mean of the members' models.

    With the whole state these are `rows`. Otherwise they are one row without 'state'.
    Unless the run `will_resume`, the sites remove their copies of its checkpoints.
    """
    saver = self._saver

    def request():
      needed = saver.request(mean=True)
      return needed._replace(site=None) if saver.is_saved() else needed

    state = self._download(request, saves=True, is_last=not will_resume)
    return state.rows or storage.one_row(state.named, self.learner.shapes)

  def rows(self) -> PyTree:
    """Downloads the members' rows, [members, ...]. Equal leaves are sent once."""
    return self._download(lambda: Request(whole=True), saves=False).rows

  def save(self) -> PyTree:
    """Saves the members' rows into the checkpoints of `start`, if any, and returns them."""
    return self._download(lambda: Request(whole=True), saves=True).rows

  def measured(
    self, workdir: str | os.PathLike[str] | None = None
  ) -> tuple[simulation.RoundTrace, clusters.Cluster]:
    """Returns the trace from step 0 on and a cluster fitted to it; a workdir gets both."""
    learner = self.learner
    trace = self._group.history.trace(learner.workers, learner.batch_size)
    prior = clusters.uniform(learner.workers)
    fitted, text = speeds.fitted(
      trace, prior, batch=learner.batch_size, work={}
    )
    if workdir:
      speeds.save_measured(workdir, trace, text)
    return trace, fitted

  def replay(self, checkpoints: checkpoint.Checkpoints) -> PyTree:
    """Repeats the run of a checkpoint with its changes of members; returns the rows.

    Call it in place of `start`, with all sites connected.
    """
    step, history = storage.history_of(checkpoints)
    group = self._group
    group.history.whole_state = history.origin is None
    group.history.balance = run_defaults.balance(history, self.learner)
    for change in [*history.changes, Change(step, (), None)]:
      if max(change.members, default=0) >= self.learner.workers:
        raise ValueError(f'the run had more than {self.learner.workers} sites')
      group.repeat_steps(change.step, history.shares)
      self._target = change.step
      if change.members:
        self._repeat(change._replace(members=tuple(change.members)))
    return self.rows()

  def _repeat(self, change: Change) -> None:
    """Makes one change of a history."""
    group = self._group
    while not set(change.members) <= set(self._admission.ready()):
      self._roster.wait('a site that has failed is needed again')
    if change.event in ('keep_base', 'catch_up'):
      self._joins.repeat(change)
    elif change.event == 'realign':
      self._witness.realign(change)
    elif change.survivors is not None:
      group.members = tuple(change.survivors)
      if change.members != group.members:
        self._joins.heal(change.members, is_exact=True)
      group.form(change)
    elif not change.step:
      self._start_from(change, self._initial)
    else:  # The run resumed from the checkpoint of this step.
      origin = change.origin
      request = Request(False, *origin[:2]) if origin else Request(whole=True)
      self._start_from(change, self._download(lambda: request, saves=False))

  def _ensure_quorum(self) -> None:
    """Blocks until there is a quorum, and admits new sites between two rounds."""
    while True:
      self._saver.check_write()
      self._saver.poll()
      with contextlib.suppress(_SiteLostError):
        if self._transition(self._admission.ready()):
          return

  def _transition(self, ready: Members) -> bool:
    """Makes one change of state; returns True if the quorum can train as it is.

    Args:
      ready: all admitted sites, among them the members.
    """
    group = self._group
    if group.has_quorum:
      return self._tend(ready)
    if not (self._lost_part or self._obstacle(group.members)):
      # The survivors suffice. They roll back, and new sites wait for a round to end.
      self._reconfigure({})
      return False

    has_state = bool(group.members) and not self._lost_part
    if has_state and not self._saver.is_running:
      # The run must wait, and meanwhile the last survivor may be lost too.
      survivors = group.members
      self._saver.begin()
      if group.members != survivors:
        raise _SiteLostError
    if reason := self._obstacle(ready):
      # No quorum is possible, even with every site that is ready.
      self._wait(reason)
    elif has_state:
      # The survivors need the new sites, so these heal even inside a round.
      if self._witness.keeps_all():
        self._reconfigure(self._joins.heal(ready))
    else:
      # The run begins, or the survivors lack some of the state.
      self._restore(ready)
    return False

  def _tend(self, ready: Members) -> bool:
    """Like `_transition`, while there is a quorum."""
    group, joins = self._group, self._joins
    if self._witness.is_due:
      group.run_segment(group.step, drain=True)
      self._witness.compare()
      return False
    if self._saver.is_due and group.committed == group.step:
      self._saver.begin()
      return False
    if len(group.members) < self._minimum:
      # The members have just failed to read the data of an absent site.
      group.run_segment(group.step, drain=True)
      group.has_quorum = False
      return False
    if not group.starts_round or joins.is_downloading:
      return True
    if not joins.has_begun and (
      ready == group.members or self._obstacle(ready)
    ):
      # Nobody can join now. New sites stay ready, and are considered again.
      is_full = len(group.members) == self.learner.workers
      if is_full and not (self._lost_part or self._saver.is_running):
        moved = self._roster.move_one()
        group.lose([] if moved is None else [moved])
      return group.has_quorum
    if group.committed < group.step:
      # Joiners must heal from committed state: finish the exchange in flight.
      group.run_segment(group.step, drain=True)
      return False
    if self._witness.keeps_all() and (healed := joins.heal(ready)):
      self._reconfigure(healed)
    group.starts_round = False  # Train a round before the next attempt.
    return False

  @property
  def _minimum(self) -> int:
    """The size of the smallest quorum."""
    needs_all = self._group.has_own_data
    return self._min_sites or (self.learner.workers if needs_all else 1)

  def _obstacle(self, members: Members) -> str:
    """Returns why these sites cannot be a quorum; '' if they can."""
    if len(members) < self._minimum:
      return f'only {len(members)} of at least {self._minimum} sites are ready'
    reason = self._group.obstacle(members)
    if reason is None:
      self._joins.cancel()  # It may have been one of the joiners.
      raise _SiteLostError
    return reason

  def _wait(self, reason: str) -> None:
    """Waits briefly for more sites, and watches the survivors."""
    self._group.call_members('ping')
    try:
      self._roster.wait(reason)
    except (connection.LostError, ValueError):
      self._saver.save_before_the_end()
      raise

  def _restore(self, members: Members) -> None:
    """Forms a quorum at the newest checkpoint, or without one at step 0."""
    group, checkpoints = self._group, self._saver.checkpoints
    self._joins.cancel()
    self._saver.cancel()
    step, state = 0, self._initial
    history = History(takes_over=True, balance=self.learner.balance)
    if checkpoints is not None and checkpoints.latest_step():
      step, state, history = storage.load(checkpoints, self.learner)
    if group.history.changes:
      # This driver has trained already. Its steps are lost, but their traffic was real.
      _LOG.warning(
        'the run goes back to step %d, since %s',
        step,
        f'{self._lost_part} was lost' if self._lost_part else 'all were lost',
      )
      history.totals = group.history.totals
    run_defaults.choose(history, self.learner, self._whole_state, step)
    group.history = history
    origin = history.origin and history.origin._replace(repeats={})
    change = Change(step, members, None, 'quorum', origin, history.takes_over)
    if self._start_from(change, state):
      _LOG.info('step %d: the members are the sites %s', step, list(members))
      self._witness.note_start()

  def _start_from(self, change: Change, state: storage.State) -> bool:
    """Sends a state to sites, and forms their quorum; returns whether it holds."""
    self._group.members = ()
    sinks = {index: self._roster.shelves(index) for index in change.members}
    run = self._group.history.name if self._roster.is_remote else ''
    results = storage.upload(
      state, sinks, self._shards, site.STATE, run
    ).result()
    failed = {k: x for k, x in results.items() if isinstance(x, Exception)}
    for index, error in failed.items():
      self._roster.restart(index, f'did not receive the state, since {error}')
    if change.step and not failed:
      text = 'step %d: the driver has uploaded %.3g MB of state'
      _LOG.info(text, change.step, sum(results.values()) / 1e6)
    return not failed and self._group.form(change)

  def _reconfigure(self, healed: Mapping[int, int]) -> None:
    """Forms a quorum of the survivors and the sites that have healed, if they suffice."""
    group = self._group
    survivors = group.members
    members = tuple(sorted({*survivors, *healed}))
    if not survivors or self._obstacle(members):
      return
    takes_over = group.history.takes_over
    change = Change(
      group.committed, members, survivors, 'quorum', None, takes_over
    )
    if group.form(change, has_caught_up=self._joins.has_caught_up):
      joins = ''.join(
        f'; site {x} has joined, with {nbytes / 1e6:.3g} MB from site {survivors[0]}'
        for x, nbytes in healed.items()
      )
      text = 'step %d: the members are the sites %s%s'
      _LOG.warning(text, group.step, list(members), joins)

  def _download(
    self, request: Callable[[], Request], *, saves: bool, is_last: bool = False
  ) -> storage.State:
    """Downloads at the target step, again after each abort."""
    while True:
      self.advance(self._target, settle=True)
      state = self._saver.download(request(), saves=saves, is_last=is_last)
      if state is not None and (saves or self._group.has_quorum):
        return state

  def _ask_members(self, name: str, *, settle: bool) -> list[dict[str, float]]:
    """Returns the members' metrics at the target step, again after each abort."""
    while True:
      self.advance(self._target, settle=settle)
      results = self._group.call_members(name)
      if self._group.has_quorum:
        return [results[x] for x in self.members]

"""The driver of sites: it forms quorums, and commits their steps.

A *quorum* is the set of sites that train together, its *members*, under an id that
grows with every reconfiguration. The driver calls all members at once. In one such
*segment* they train up to their next exchange, send their payloads directly to each
other, and report. The driver then *commits* the steps whose exchanges have finished
on every member that reported. If a site is lost during any call, the quorum is
*aborted*: the survivors stop waiting for messages, and roll back to the last commit.
A site that joins *heals*: it copies the state of a survivor.

States, in which `_has_quorum` is true only in the first:

    training   a site is lost                      -> aborted
               a new site is ready between rounds  -> commit all steps, heal it -> training
    aborted    the survivors can train alone       -> roll back -> training
               otherwise                           -> waiting
    waiting    enough sites are ready              -> roll back, heal the new ones -> training
               the same, but state was lost        -> restore the checkpoint -> training

State is lost if no member survives, or if the method shards it over the sites. A run
begins in `waiting`, without members.

Invariants:

1. `_committed <= _step`. Only restoring a checkpoint undoes a committed step.
2. While training, all members have taken `_step` steps. After an abort, `_step` is
   `_committed`, and the survivors may be further until they are reconfigured.
3. Every survivor can return to step `_committed`. It is at that step, or the step has
   an exchange, and it has kept its row from before it. See `Site.advance`.
4. Every message carries the id of its quorum, and is read only in that quorum.
5. Evaluations, downloads and checkpoints see only committed steps. Losses and metrics
   do not wait for a commit; a repeated step replaces its losses.
6. A change of members enters the history once all members have completed it. These
   changes are all that `replay` needs to repeat the run.
"""

from __future__ import annotations

import collections
import contextlib
import logging
import os
import time
from collections.abc import Mapping, Sequence
from typing import Any, Self

import numpy as np

from jax_dsgd import checkpoint, clusters, simulation
from jax_dsgd._internal import checks, membership
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.actors._shared import speeds
from jax_dsgd.actors._sites import admission, roster, rows, site, storage
from jax_dsgd.actors._sites import learner as learner_lib
from jax_dsgd.actors._sites.history import History
from jax_dsgd.actors._sites.learner import Members

_LOG = logging.getLogger('jax_dsgd.actors')


class _SiteLostError(Exception):
  """A site was lost while the driver checked a candidate quorum."""


class Sites:
  """Runs a `Learner` on the sites that are connected, for a training loop of your own.

  Use it as a context manager, which waits for the first sites, and call `start`.
  `train_across_sites` describes what happens when members change.

  Attributes:
    learner: the driver's own.
    members: the sites of the current quorum.
    losses: by step, each member's loss. Remove those that you have read.
  """

  def __init__(
    self,
    source: roster.Source,
    pool: roster.Launcher,
    *,
    min_sites: int | None = None,
    shards: int | Sequence[int] = 1,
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
      params: the initial parameters, if the driver sends them.
      frozen: the frozen leaves that the sites must have, if the driver knows them.
      learner: the result of `source`, if you have it.
    """
    self.learner = learner = learner or source()
    self.members: Members = ()
    self.losses: dict[int, dict[int, float]] = {}
    everyone = tuple(range(learner.workers))
    state = learner_lib.row_shapes(learner, everyone)['state']
    self._lost_part = membership.lost_with_a_worker(state)
    self._minimum = admission.minimum(min_sites, len(everyone), self._lost_part)
    self._first_minimum = min_sites or len(everyone)
    shards = admission.per_site(shards, len(everyone))
    self._open_roster = lambda: pool.sites(source, learner, shards)
    self._initial = rows.by_name({'params': params})
    self._frozen = frozen
    self._checkpoints: checkpoint.Checkpoints | None = None
    self._history = History()
    self._obstacles: dict[Members, str] = {}
    self._quorum_id = 0
    self._has_quorum = False
    self._step = 0  # the steps that the members have taken
    self._committed = 0  # those of them that no abort can undo
    self._target = 0  # the steps that the caller has asked for
    self._starts_round = False  # whether a site may join at `_step`

  def __enter__(self) -> Self:
    self._roster = self._open_roster()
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
    self._roster.close()

  @property
  def restarts(self) -> int:
    """How many sites were lost since this object was entered."""
    return self._roster.restarted

  def start(self, checkpoints: checkpoint.Checkpoints | None = None) -> int:
    """Begins at the newest checkpoint, or without one at step 0; returns that step."""
    self._checkpoints = checkpoints
    self._ensure_quorum()
    self._target = self._step
    self._origin = time.monotonic() - self._history.seconds
    return self._step

  def advance(self, stop: int, *, settle: bool = False) -> None:
    """Trains until `stop` steps are taken; with `settle`, until they are also committed."""
    self._target = checks.integer('stop', stop, at_least=self._target)
    while (
      not self._has_quorum or (self._committed if settle else self._step) < stop
    ):
      self._ensure_quorum()
      self._run_segment(stop, drain=settle)

  def metrics(self) -> dict[str, float]:
    """Returns the mean of the members' `Learner.metrics`, and the traffic of each site."""
    measured = _combined(self._call_members('metrics', settle=False))
    measured |= {'members': len(self.members), 'training_seconds': self._now()}
    return measured | dict(sorted(self._history.totals.items()))

  def evaluate(self) -> dict[str, float]:
    """Returns the mean of the members' `Learner.evaluate`, and the worst of each `*_worst`."""
    measured = _combined(self._call_members('evaluate', settle=True))
    _LOG.info('step %d: %s', self._step, self._history.text(self.members))
    return measured

  def rows(self) -> PyTree:
    """Downloads the members' rows, [members, ...]. Equal leaves are sent once."""
    while True:  # An abort restarts the download, with the next quorum.
      self.advance(self._target, settle=True)
      download = storage.Download()
      for index in self.members:
        if self._has_quorum:
          results = self._call('leaves', {index: [download.known()]})
          download.add(results.get(index, ()))
      if self._has_quorum:
        _LOG.info(
          'step %d: the driver has downloaded %.3g MB of state',
          self._step,
          download.nbytes / 1e6,
        )
        return download.rows(learner_lib.row_shapes(self.learner, self.members))

  def save(self) -> PyTree:
    """Saves the members' rows into the checkpoints of `start`, if any, and returns them."""
    downloaded = self.rows()
    if self._checkpoints is not None:
      storage.save(self._checkpoints, self._step, downloaded, self._history)
    return downloaded

  def measured(
    self, workdir: str | os.PathLike[str] | None = None
  ) -> tuple[simulation.RoundTrace, clusters.Cluster]:
    """Returns the trace from step 0 on and a cluster fitted to it; a workdir gets both."""
    learner = self.learner
    trace = self._history.trace(learner.workers, learner.batch_size)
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
    self._origin = time.monotonic()
    for first, members, survivors in [*history.changes, (step, (), None)]:
      if max(members, default=0) >= self.learner.workers:
        raise ValueError(f'the run had more than {self.learner.workers} sites')
      while self._committed < first:
        self._run_segment(first, drain=True)
      self._target = first
      if survivors is not None:
        self._reconfigure(tuple(members), tuple(survivors))
      elif members:
        # The run started here, or resumed from the checkpoint of this step.
        self._start_from(tuple(members), first, self.rows() if first else None)
    return self.rows()

  def _ensure_quorum(self) -> None:
    """Blocks until there is a quorum, and admits new sites between two rounds."""
    while True:
      with contextlib.suppress(_SiteLostError):
        if self._transition(self._admission.ready()):
          return

  def _transition(self, ready: Members) -> bool:
    """Makes one change of state; returns True if the quorum can train as it is.

    Args:
      ready: all admitted sites, among them the members.
    """
    if self._has_quorum:
      can_grow = ready != self.members and self._starts_round
      if not can_grow or self._obstacle(ready):
        # Nobody can join now. New sites stay ready, and are considered again.
        return True
      if self._committed < self._step:
        # Joiners must heal from committed state: finish the exchange in flight.
        self._run_segment(self._step, drain=True)
      else:
        # All steps are committed, and a round begins: heal the joiners.
        self._reconfigure(ready, survivors=self.members)
    elif not (self._lost_part or self._obstacle(self.members)):
      # The survivors suffice. They roll back, and new sites wait for a round to end.
      self._reconfigure(self.members, survivors=self.members)
    elif reason := self._obstacle(ready):
      # No quorum is possible, even with every site that is ready.
      self._roster.wait(reason)
    elif self.members and not self._lost_part:
      # The survivors need the new sites, so these heal even inside a round.
      self._reconfigure(ready, survivors=self.members)
    else:
      # The run begins, or the survivors lack some of the state.
      self._restore(ready)
    return False

  def _obstacle(self, members: Members) -> str:
    """Returns why these sites cannot be a quorum; '' if they can."""
    if len(members) < self._minimum:
      return f'only {len(members)} of at least {self._minimum} sites are ready'
    if members not in self._obstacles:
      # Each site traces the method for these members, which may raise there.
      answers = self._call('obstacle', dict.fromkeys(members, [members]))
      if len(answers) < len(members):
        raise _SiteLostError
      self._obstacles[members] = max(answers.values())
    return self._obstacles[members]

  def _restore(self, members: Members) -> None:
    """Forms a quorum at the newest checkpoint, or without one at step 0."""
    step, saved, history = storage.load(self._checkpoints, self.learner)
    if self._history.changes:
      # This driver has trained already. Its steps are lost, but their traffic was real.
      _LOG.warning(
        'the run goes back to step %d, since %s',
        step,
        f'{self._lost_part} was lost' if self._lost_part else 'all were lost',
      )
      history.totals = self._history.totals
    self._history = history
    self._start_from(members, step, saved)

  def _start_from(self, members: Members, step: int, saved: PyTree) -> None:
    """Forms a quorum from saved rows, or with None from the initial parameters."""
    named = [self._initial] * len(members)
    if saved is not None:
      named = storage.by_member(saved, len(members))
    self._step = step
    quorum = self._new_quorum(members)
    self._call('start', {x: [quorum, named[i]] for i, x in enumerate(members)})
    if not self._has_quorum:
      # The abort may have interrupted any site, so none is a survivor.
      self.members = ()
      return
    self._history.add_change(step, members, None)
    self._starts_round = not step
    _LOG.info('step %d: the members are the sites %s', step, list(members))

  def _reconfigure(self, members: Members, survivors: Members) -> None:
    """Forms a quorum at the last commit. Members that are not survivors heal."""
    quorum = self._new_quorum(members)
    arguments = dict.fromkeys(members, [quorum, survivors])
    downloads = self._call('reconfigure', arguments)
    if not self._has_quorum:
      # The joiners may not have healed, so they must join again.
      self.members = tuple(x for x in self.members if x in survivors)
      return
    self._history.add_change(self._step, members, survivors)
    self._starts_round = False  # Unknown until the members report again
    joins = ''.join(
      f'; site {x} has joined, with {downloads[x] / 1e6:.3g} MB from site {survivors[0]}'
      for x in members
      if x not in survivors
    )
    _LOG.warning(
      'step %d: the members are the sites %s%s',
      self._step,
      list(members),
      joins,
    )

  def _new_quorum(self, members: Members) -> site.Quorum:
    """Enters the state `training`, and returns what the members must be told."""
    self._quorum_id += 1
    self.members = members
    self._committed = self._step
    self._has_quorum = True
    peers = {index: self._roster.address(index) for index in members}
    return site.Quorum(self._quorum_id, self._step, peers)

  def _run_segment(self, stop: int, *, drain: bool) -> None:
    """Lets the members train up to their next exchange, and commits what has finished."""
    start = self._now()
    arguments = dict.fromkeys(self.members, [stop, self._committed, drain])
    reports: Mapping[int, site.Report] = self._call('advance', arguments)
    if not reports:  # All members were lost.
      return

    # Commit. After an abort, the survivors resume here.
    self._committed = min(x.committable for x in reports.values())
    self._step = self._committed
    if self._has_quorum:
      # The members agree on their step, and may be ahead of an exchange in flight.
      (self._step,) = {x.step for x in reports.values()}
      self._starts_round = all(x.starts_round for x in reports.values())

    # Record losses, traffic and times.
    losses = collections.defaultdict(dict)
    for index, report in reports.items():
      for step, loss in report.losses.items():
        losses[step][index] = loss
      self._history.add(f'site{index}_bytes', report.sent)
      self._history.add('bytes_received', report.received / len(reports))
    self.losses |= losses
    seconds = {index: x.seconds for index, x in reports.items()}
    self._history.add_segment(self._step, start, self._now(), seconds)

  def _call_members(
    self, name: str, *, settle: bool
  ) -> list[Mapping[str, float]]:
    """Calls all members at the target step, until a call ends without an abort."""
    while True:
      self.advance(self._target, settle=settle)
      results = self._call(name, dict.fromkeys(self.members, ()))
      if self._has_quorum:
        return [results[index] for index in self.members]

  def _call(self, name: str, arguments: Mapping[int, Any]) -> dict[int, Any]:
    """Calls some sites. Losing any of them, even a candidate, aborts the quorum."""
    results = self._roster.call(name, arguments, self._quorum_id)
    if lost := arguments.keys() - results.keys():
      self.members = tuple(x for x in self.members if x not in lost)
      self._has_quorum = False
      self._step = self._committed
    return results

  def _now(self) -> float:
    return time.monotonic() - self._origin


def _combined(by_site: Sequence[Mapping[str, float]]) -> dict[str, float]:
  combined = {}
  for name in by_site[0]:
    combine = np.mean
    if name.endswith('_worst'):
      combine = np.min if name.startswith('accuracy') else np.max
    combined[name] = float(combine([x.get(name, 0.0) for x in by_site]))
  return combined

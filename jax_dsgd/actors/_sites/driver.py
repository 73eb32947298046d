"""The driver of sites: it says who is a member, and which steps count."""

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


class _StaleError(Exception):
  """A site was lost while the driver chose among the sites."""


class Sites:
  """Runs a `Learner` on the sites that are there, for a training loop of your own.

  Use it as a context manager, which waits for the first sites, and call `start`.
  `train_across_sites` describes what happens when members change.

  Attributes:
    learner: the driver's own.
    members: the sites that train now.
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
    self._refusals: dict[Members, str] = {}
    self._epoch = 0
    self._step = self._counted = self._target = 0
    self._is_whole = self._starts_round = False

  def __enter__(self) -> Self:
    self._roster = self._open_roster()
    self._gate = admission.Gate(self._roster, self.learner, self._frozen)
    try:
      self._gate.wait_for(self._first_minimum)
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
    self._assemble()
    self._target = self._step
    self._origin = time.monotonic() - self._history.seconds
    return self._step

  def advance(self, stop: int, *, settle: bool = False) -> None:
    """Trains until so many steps are done; with `settle`, until no payload is in flight."""
    self._target = checks.integer('stop', stop, at_least=self._target)
    while (
      not self._is_whole or (self._counted if settle else self._step) < stop
    ):
      self._assemble()
      self._turn(stop, settle)

  def metrics(self) -> dict[str, float]:
    """Returns the mean of the members' `Learner.metrics`, and the traffic of each site."""
    measured = _combined(self._on_all('metrics', settle=False))
    measured |= {'members': len(self.members), 'training_seconds': self._now()}
    return measured | dict(sorted(self._history.totals.items()))

  def evaluate(self) -> dict[str, float]:
    """Returns the mean of the members' `Learner.evaluate`, and the worst of each `*_worst`."""
    measured = _combined(self._on_all('evaluate', settle=True))
    _LOG.info('step %d: %s', self._step, self._history.text(self.members))
    return measured

  def rows(self) -> PyTree:
    """Downloads the members' rows, [members, ...]. Equal leaves are sent once."""
    while True:
      self.advance(self._target, settle=True)
      download = storage.Download()
      for index in self.members:
        if self._is_whole:
          results = self._call('leaves', {index: [download.known()]})
          download.add(results.get(index, ()))
      if self._is_whole:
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

    Call it in place of `start`, with all sites there.
    """
    step, history = storage.history_of(checkpoints)
    self._origin = time.monotonic()
    for first, members, kept in [*history.changes, (step, (), None)]:
      if max(members, default=0) >= self.learner.workers:
        raise ValueError(f'the run had more than {self.learner.workers} sites')
      while self._counted < first:
        self._turn(first, settles=True)
      self._target = first
      if kept is not None:
        self._regroup(tuple(members), tuple(kept))
      elif members:
        self._begin(tuple(members), first, self.rows() if first else None)
    return self.rows()

  def _assemble(self) -> None:
    """Makes a group that can train, and between two rounds lets new sites join it."""
    while True:
      with contextlib.suppress(_StaleError):
        if self._assemble_from(self._gate.ready()):
          return

  def _assemble_from(self, ready: Members) -> bool:
    """Takes one step toward a group; returns whether there was nothing to do."""
    if self._is_whole:
      if (
        ready == self.members or not self._starts_round or self._refusal(ready)
      ):
        return True
      if self._counted < self._step:
        self._turn(self._step, settles=True)
      else:
        self._regroup(ready, self.members)
    elif not (self._lost_part or self._refusal(self.members)):
      self._regroup(self.members, self.members)
    elif reason := self._refusal(ready):
      self._roster.wait(reason)
    elif self.members and not self._lost_part:
      self._regroup(ready, self.members)
    else:
      self._restore(ready)
    return False

  def _refusal(self, members: Members) -> str:
    """Returns why these sites cannot train; '' if they can."""
    if len(members) < self._minimum:
      return f'{len(members)} of at least {self._minimum} sites are there'
    if members not in self._refusals:
      answers = self._call('refusal', dict.fromkeys(members, [members]))
      if len(answers) < len(members):
        raise _StaleError
      self._refusals[members] = max(answers.values())
    return self._refusals[members]

  def _restore(self, members: Members) -> None:
    step, saved, history = storage.load(self._checkpoints, self.learner)
    if self._history.changes:
      _LOG.warning(
        'the run goes back to step %d, since %s',
        step,
        f'{self._lost_part} was lost' if self._lost_part else 'all were lost',
      )
      history.totals = self._history.totals
    self._history = history
    self._begin(members, step, saved)

  def _begin(self, members: Members, step: int, saved: PyTree) -> None:
    named = [self._initial] * len(members)
    if saved is not None:
      named = storage.by_member(saved, len(members))
    self._step = step
    group = self._group(members)
    self._call('start', {x: [group, named[i]] for i, x in enumerate(members)})
    if not self._is_whole:
      self.members = ()
      return
    self._history.add_change(step, members, None)
    self._starts_round = not step
    _LOG.info('step %d: the members are the sites %s', step, list(members))

  def _regroup(self, members: Members, kept: Members) -> None:
    group = self._group(members)
    downloads = self._call('regroup', dict.fromkeys(members, [group, kept]))
    if not self._is_whole:
      self.members = tuple(x for x in self.members if x in kept)
      return
    self._history.add_change(self._step, members, kept)
    self._starts_round = False
    joins = ''.join(
      f'; site {x} has joined, with {downloads[x] / 1e6:.3g} MB from site {kept[0]}'
      for x in members
      if x not in kept
    )
    _LOG.warning(
      'step %d: the members are the sites %s%s',
      self._step,
      list(members),
      joins,
    )

  def _group(self, members: Members) -> site.Group:
    self._epoch += 1
    self.members = members
    self._counted = self._step
    self._is_whole = True
    peers = {index: self._roster.address(index) for index in members}
    return site.Group(self._epoch, self._step, peers)

  def _turn(self, stop: int, settles: bool) -> None:
    """Lets all members train up to their next exchange."""
    start = self._now()
    arguments = dict.fromkeys(self.members, [stop, self._counted, settles])
    reports: Mapping[int, site.Report] = self._call('advance', arguments)
    if not reports:
      return
    self._step = self._counted = min(x.settled for x in reports.values())
    if self._is_whole:
      (self._step,) = {x.step for x in reports.values()}
      self._starts_round = all(x.starts_round for x in reports.values())

    losses = collections.defaultdict(dict)
    for index, report in reports.items():
      for step, loss in report.losses.items():
        losses[step][index] = loss
      self._history.add(f'site{index}_bytes', report.sent)
      self._history.add('bytes_received', report.received / len(reports))
    self.losses |= losses
    seconds = {index: x.seconds for index, x in reports.items()}
    self._history.add_turn(self._step, start, self._now(), seconds)

  def _on_all(self, name: str, *, settle: bool) -> list[Mapping[str, float]]:
    while True:
      self.advance(self._target, settle=settle)
      results = self._call(name, dict.fromkeys(self.members, ()))
      if self._is_whole:
        return [results[index] for index in self.members]

  def _call(self, name: str, arguments: Mapping[int, Any]) -> dict[int, Any]:
    """Calls some sites. If one is lost, the group must go back to the step that counts."""
    results = self._roster.call(name, arguments, self._epoch)
    if lost := arguments.keys() - results.keys():
      self.members = tuple(x for x in self.members if x not in lost)
      self._is_whole = False
      self._step = self._counted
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

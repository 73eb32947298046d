"""The runs that are done, and the result files that show them.

A board's result file holds every finished run, so it is all that resuming needs.
"""

from __future__ import annotations

import dataclasses
import math
import pathlib
import warnings
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from experiments import programs, records
from experiments.leaderboard import networks, ranking
from experiments.leaderboard.entry import Entry
from experiments.leaderboard.task import Task
from experiments.records import Column
from jax_dsgd._internal import paths
from jax_dsgd.trainer.results import tuning

NAME = 'leaderboard'
COMMAND = 'python -m experiments.leaderboard'
TUNING_SEED = 0
TUNING_SEEDS = (TUNING_SEED, 100)  # The second confirms the best values.
SEEDS = (1, 2, 3)
BASELINE = 'adamw'  # Its losses are the targets.
SAVINGS = (
  Column('times fewer than float32', '', ',.0f'),
  Column('than bfloat16', '', ',.0f'),
)


@dataclasses.dataclass
class Progress:
  """What an entry has done.

  Attributes:
    fingerprint: that of the entry's code.
    commits: those at which it ran.
    trials: the hyperparameters and the final loss of each tuning run.
    runs: the fields of a `training.Run` per seed, with the best hyperparameters.
    seeds: how many such runs it needs.
  """

  fingerprint: str
  commits: list[str] = dataclasses.field(default_factory=list)
  trials: list[tuning.Trial] = dataclasses.field(default_factory=list)
  runs: list[dict[str, Any]] = dataclasses.field(default_factory=list)
  seeds: int = len(SEEDS)

  @property
  def is_done(self) -> bool:
    """Whether all seeds have run."""
    return len(self.runs) == self.seeds

  @property
  def losses(self) -> np.ndarray:
    """The test losses, [seeds, evaluations]."""
    return np.array([run['losses'] for run in self.runs], float)


@dataclasses.dataclass(frozen=True)
class Board:
  """The entries of a task, and their results.

  Attributes:
    task: the task.
    entries: by name.
    folder: that of the result files.
    name: of the result file. What follows `NAME` is the command's flag.
    seeds: those of the runs with the tuned hyperparameters.
  """

  task: Task
  entries: Mapping[str, Entry]
  folder: pathlib.Path = records.FOLDER
  name: str = NAME
  seeds: Sequence[int] = SEEDS

  def read(self) -> dict[str, Progress]:
    """Returns the progress of every entry. One whose code or task has changed starts anew."""
    stored = self._stored()
    result = {}
    for name, entry in self.entries.items():
      progress = Progress(**stored.get(name, {'fingerprint': ''}))
      progress.trials = [(x, float(loss)) for x, loss in progress.trials]
      is_current = progress.fingerprint == entry.fingerprint
      result[name] = progress if is_current else Progress(entry.fingerprint)
      result[name].seeds = len(self.seeds)
    return result

  def finished(self) -> dict[str, Progress]:
    """Returns the entries whose seeds have all run, from the lowest final loss on."""
    done = [x for x in self.read().items() if x[1].is_done]
    return dict(sorted(done, key=lambda x: x[1].losses[:, -1].mean()))

  def save(
    self, changed: Mapping[str, Progress], stamps: programs.Stamps | None = None
  ) -> None:
    """Stores the progress of some entries beside the rest, and rewrites the tables."""
    data = self._stored()
    if not data and self._data().keys() - {'_task'}:
      file = self.folder / f'{self.name}.json'
      copy = paths.keep_copy(file)
      warnings.warn(
        f'{file} held runs of another task, which are kept as {copy}',
        stacklevel=2,
      )
    command = COMMAND + self.name.replace(f'{NAME}-', ' --').removeprefix(NAME)
    fields = {'folder': self.folder, 'command': command, 'seeds': self.seeds}
    if data and not changed:
      # The caption names the commit and the machine of the last run.
      fields |= records.read(self.name, self.folder).origin
    data |= {name: dataclasses.asdict(x) for name, x in changed.items()}
    # Another process may have loaded more entries: their runs stay.
    data = dict(sorted(data.items()))
    records.write(
      self.name,
      kind='measured',
      data={'_task': self.task._asdict(), **data},
      programs=programs.stamps(self.name, self.folder) | (stamps or {}),
      **self._losses({**self.read(), **changed}),
      **fields,
    )
    if self.name == NAME and BASELINE in (finished := self.finished()):
      table = self._times(finished)
      records.write(f'{NAME}-seconds', kind='simulated', **table, **fields)

  def values(self, name: str, progress: Progress) -> tuning.Values:
    """Returns the hyperparameters of an entry's seeds."""
    entry = self.entries[name]
    if entry.tuned:
      return tuning.best(progress.trials)
    dense = self.read().get(name.partition('_')[0])
    if dense is None or not dense.trials:
      return entry.start
    rate = tuning.best(dense.trials)['learning_rate']
    return {**entry.start, 'learning_rate': rate}

  def seconds(self, name: str, progress: Progress, network: str) -> np.ndarray:
    """Returns the simulated seconds of an entry's runs, [seeds, evaluations]."""
    links = networks.NETWORKS[network]
    entry = self.entries[name]
    # A parameter server has none.
    collectives = progress.runs[0].get('collectives', ())
    return np.array(
      [
        networks.seconds(
          entry, self.task, links, run['link_bytes'], seed, collectives
        )
        for seed, run in zip(self.seeds, progress.runs, strict=True)
      ]
    )

  def _data(self) -> dict[str, Any]:
    if not records.exists(self.name, self.folder):
      return {}
    return dict(records.read(self.name, self.folder).data)

  def _stored(self) -> dict[str, Any]:
    """Returns the stored progress by entry; none if it is of another task."""
    data = self._data()
    return data if data.pop('_task', None) == self.task._asdict() else {}

  def _losses(self, entries: Mapping[str, Progress]) -> dict[str, Any]:
    """Returns the table of final losses, with unfinished entries at its end."""
    done = {name: x for name, x in entries.items() if x.is_done}
    final = {name: x.losses[:, -1].tolist() for name, x in done.items()}
    dense_bytes = (
      done[BASELINE].runs[0]['link_bytes'] if BASELINE in done else None
    )
    rows = []
    for name, rank in ranking.ranks(final).items():
      progress = done[name]
      values = self.values(name, progress).values()
      link_bytes = [run['link_bytes'] for run in progress.runs]
      tuned = [', '.join(f'{x:.2g}' for x in values), len(progress.trials)]
      family = self.entries[name].family
      losses = [final[name], max(final[name])]
      fewer = savings(dense_bytes, link_bytes[0])
      rows.append([name, family, rank, *losses, link_bytes, *fewer, *tuned])
    rows += [
      [name, entry.family, None, 'not run yet', *[None] * 6]
      for name, entry in self.entries.items()
      if name not in done
    ]
    columns = [
      *map(Column, ('entry', 'family', 'rank')),
      Column('test loss', '', '.3f'),
      Column('worst seed', '', '.3f'),
      Column('link bytes', 'MB', ',.1f', 1e-6),
      *SAVINGS,
      *map(Column, ('tuned values', 'trials')),
    ]
    note = (
      'The final loss in nats per byte. Tuned values are the learning rate, the outer one, '
      'and the horizon of the outer momentum. An entry with 0 trials takes the dense one.'
    )
    return {'columns': columns, 'rows': rows, 'note': note}

  def _times(self, finished: Mapping[str, Progress]) -> dict[str, Any]:
    """Returns the table of the seconds until each target loss."""
    columns = [Column('entry')]
    for network in networks.NETWORKS:
      columns += [Column(network, 's', ',.1f'), Column('rank')]
    target = target_losses(finished)[-1]
    reached = {
      name: progress
      for name, progress in finished.items()
      if (progress.losses.min(1) <= target).all()
    }
    rows = self._rows_of(target, reached)
    note = (
      f'Seconds to a test loss of {target:.2f}, which all seeds of `{BASELINE}` have after '
      'half of their steps. An entry is listed if all its seeds get there.'
    )
    return {'columns': columns, 'rows': rows, 'note': note}

  def _rows_of(
    self, target: float, entries: Mapping[str, Progress]
  ) -> list[list[Any]]:
    rows: dict[str, list[Any]] = {name: [name] for name in entries}
    for network in networks.NETWORKS:
      times = {}
      for name, progress in entries.items():
        seconds = self.seconds(name, progress, network)
        curves = zip(seconds, progress.losses, strict=True)
        times[name] = [seconds_to(target, *curve) for curve in curves]
      for name, rank in ranking.ranks(times).items():
        rows[name] += [times[name], rank]
    return list(rows.values())


def savings(dense: float | None, own: float | None) -> list[float | None]:
  """Returns how many times fewer bytes than an all-reduce in float32 and bfloat16 these are.

  >>> savings(800, 25), savings(800, 800)
  ([32.0, 16.0], [None, None])
  """
  if not (dense and own) or own >= dense:
    return [None, None]
  return [dense / own, dense / 2 / own]


def target_losses(finished: Mapping[str, Progress]) -> list[float]:
  """Returns the baseline's highest loss after a quarter and after half of its steps."""
  losses = finished[BASELINE].losses.max(0)
  points = {math.ceil(len(losses) / parts) - 1 for parts in (4, 2)}
  return losses[sorted(points)].tolist()


def seconds_to(target: float, seconds: np.ndarray, losses: np.ndarray) -> float:
  """Returns when a curve first reaches a loss, interpolated; infinity if never.

  >>> seconds_to(2.0, np.array([10, 20, 30]), np.array([3.0, 2.5, 1.5]))
  25.0
  """
  reached = np.flatnonzero(losses <= target)
  if not reached.size:
    return math.inf
  points = [reached[0], max(reached[0] - 1, 0)]
  return float(np.interp(target, losses[points], seconds[points]))

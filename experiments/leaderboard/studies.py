"""The methods with their defaults, on another text and another number of workers."""

from __future__ import annotations

import functools
import pathlib
from collections.abc import Sequence
from typing import Any

import filelock

from experiments import records
from experiments.leaderboard import (
  board,
  entry,
  protocol,
  task,
  training,
  tuning,
)
from experiments.records import Column
from jax_dsgd.trainer.config.base import METHODS

NAME = f'{board.NAME}-transfer'
OPTIMIZERS = ('muon', 'adamw')
# The text and the workers. The main board has the plays with eight workers.
SETTINGS = (('WikiText-2', 2), ('WikiText-2', 8), ('plays', 2))
_SEED = board.SEEDS[0]


def _compared(dense: str) -> list[str]:
  """Returns a dense entry, and the methods that exchange in every step around it."""
  return [dense, *(f'{dense}_{x}' for x in METHODS if x != 'local_steps')]


def run(
  wikitext: Sequence[str],
  locks: pathlib.Path,
  folder: pathlib.Path = records.FOLDER,
) -> None:
  """Does the missing runs, but not those of an optimizer that another process has."""
  entries = entry.load_all()

  @functools.lru_cache(1)
  def trainer(text, workers):
    if text == 'plays':
      return training.Trainer(task.SCRATCH._replace(workers=workers), ())
    return training.Trainer(task.WIKITEXT._replace(workers=workers), wikitext)

  def loss(name, setting, values, seed):
    """Returns the stored loss of a run, after training it if necessary."""
    key = f'{name}, {setting}, {values}, {seed}'
    if key not in _stored(folder):
      result = trainer(*setting).run(entries[name], values, seed)
      print(f'{key}: test loss {result.losses[-1]:.4f}', flush=True)
      with protocol.writing(locks):
        row = [name, *setting, seed, values['learning_rate'], result.losses[-1]]
        _save(folder, {**_stored(folder), key: row})
    return float(_stored(folder)[key][-1])

  def compare(dense):
    """Tunes the dense optimizer on WikiText-2, and gives its learning rate to the methods."""
    start, trials = entries[dense].start, []
    while values := tuning.next_values(start, trials):
      trials.append(
        (values, loss(dense, SETTINGS[0], values, board.TUNING_SEED))
      )
    for setting in SETTINGS:
      values = tuning.best(trials)
      if setting[0] == 'plays':  # The methods' entries have the main board's.
        values = entries[_compared(dense)[1]].start
      for name in _compared(dense):
        loss(name, setting, values, _SEED)

  for dense in OPTIMIZERS:
    try:
      claim = filelock.FileLock(locks / f'{NAME}-{dense}.lock').acquire(
        blocking=False
      )
    except filelock.Timeout:
      continue
    with claim:
      compare(dense)


def _stored(folder: pathlib.Path) -> dict[str, Any]:
  is_stored = NAME in records.names(folder)
  return dict(records.read(NAME, folder).data) if is_stored else {}


def _save(folder: pathlib.Path, runs: dict[str, Any]) -> None:
  """Writes all runs, and a table of the dense losses and each method's gap to them."""
  losses = {
    (name, text, workers): float(loss)
    for name, text, workers, seed, _, loss in runs.values()
    if seed == _SEED
  }

  def cell(name, setting):
    own = losses.get((name, *setting))
    if own is None or name in OPTIMIZERS:
      return own
    return f'{own - losses[name.partition("_")[0], *setting]:+.3f}'

  shown = sorted(SETTINGS, key=lambda x: (x[0].lower(), x[1]))
  records.write(
    NAME,
    folder=folder,
    command=f'{board.COMMAND} --transfer FILE ...',
    kind='measured',
    seeds=[_SEED],
    note='The dense test loss in nats per byte, and how far each method ends above it.',
    columns=[
      Column('entry'),
      *(Column(f'{text}, {count} workers', '', '.3f') for text, count in shown),
    ],
    rows=[
      [name, *(cell(name, setting) for setting in shown)]
      for dense in OPTIMIZERS
      for name in _compared(dense)
    ],
    data=runs,
  )

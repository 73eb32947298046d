"""Which runs are done, in which order: tuning, fresh seeds, and the checks."""

from __future__ import annotations

import contextlib
import pathlib
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import filelock

from experiments import records
from experiments.leaderboard import board as board_lib
from experiments.leaderboard import training, tuning
from experiments.leaderboard.board import SEEDS, TUNING_SEEDS, Board
from experiments.records import Column

PRETRAINED = f'{board_lib.NAME}-pretrained'
_FINE_TUNING_RATE = 1e-4  # of the baseline; the others keep their ratio to it

Trainer = Callable[[], training.Trainer]  # Builds it only if a run is missing.


def run(
  board: Board, names: Sequence[str], trainer: Trainer, locks: pathlib.Path
) -> None:
  """Does the missing runs of these entries, but not of one that another process has."""
  for name in names:
    try:
      claim = filelock.FileLock(locks / f'{name}.lock').acquire(blocking=False)
    except filelock.Timeout:
      continue
    with claim:
      for progress in _advance(board, name, trainer):
        with writing(locks):
          board.save({name: progress})


def writing(locks: pathlib.Path) -> contextlib.AbstractContextManager[object]:
  """Returns the lock of the result files."""
  return filelock.FileLock(locks / '_results.lock')


def _advance(
  board: Board, name: str, trainer: Trainer
) -> Iterator[board_lib.Progress]:
  """Yields an entry's progress after each missing run."""
  entry = board.entries[name]
  progress = board.read()[name]
  commit = records.origin()['commit']
  while not progress.is_done:
    trial = (
      None
      if progress.runs
      else tuning.next_values(entry.start, progress.trials, len(TUNING_SEEDS))
    )
    values = trial or tuning.best(progress.trials)
    if trial:
      seed = TUNING_SEEDS[len(tuning.losses_of(trial, progress.trials))]
    else:
      seed = SEEDS[len(progress.runs)]
    result = _reported(trainer(), board, name, values, seed)
    if trial:
      progress.trials.append((values, result.losses[-1]))
    else:
      progress.runs.append(result._asdict())
    if commit not in progress.commits:
      progress.commits.append(commit)
    yield progress


def _reported(
  trainer: training.Trainer,
  board: Board,
  name: str,
  values: tuning.Values,
  seed: int,
) -> training.Run:
  result = trainer.run(board.entries[name], values, seed)
  setting = ', '.join(f'{key}={x:g}' for key, x in values.items())
  print(
    f'{name}({setting}), seed {seed}: test loss {result.losses[-1]:.4f} '
    f'in {result.cpu_seconds:.0f} CPU s',
    flush=True,
  )
  return result


def check(board: Board, name: str, trainer: Trainer) -> None:
  """Reruns an entry's first seed.

  Raises:
    ValueError: there is no result, the bytes differ, or the loss differs by more
      than two standard deviations of the seeds.
  """
  progress = board.read()[name]
  if not progress.is_done:
    raise ValueError(f'{name} has no result to check')
  values = tuning.best(progress.trials)
  result = _reported(trainer(), board, name, values, SEEDS[0])
  link_bytes = progress.runs[0]['link_bytes']
  if result.link_bytes != link_bytes:
    raise ValueError(
      f'{name}: {result.link_bytes} link bytes, but {link_bytes} are stored'
    )
  final = progress.losses[:, -1]
  if not abs(result.losses[-1] - final[0]) <= 2 * final.std(ddof=1):
    raise ValueError(
      f'{name}: a test loss of {result.losses[-1]:.4f}, but {final[0]:.4f} is stored'
    )


def fine_tune(board: Board, trainer: Trainer) -> None:
  """Runs the three entries with the lowest loss, and the baseline, on another task.

  Raises:
    ValueError: an entry is not finished.
  """
  finished = board.finished()
  if missing := [name for name in board.entries if name not in finished]:
    raise ValueError(
      f'the best three are not known before {missing[0]} has run'
    )
  baseline = tuning.best(finished[board_lib.BASELINE].trials)
  factor = _FINE_TUNING_RATE / baseline['learning_rate']

  done, origin = {}, {}
  if PRETRAINED in records.names(board.folder):
    stored = records.read(PRETRAINED, board.folder)
    done, origin = dict(stored.data), stored.origin
  before = float(trainer().test_loss(trainer().initial_params(SEEDS[0])))
  runs = {}
  for name in dict.fromkeys([*list(finished)[:3], board_lib.BASELINE]):
    values = dict(tuning.best(finished[name].trials))
    values['learning_rate'] = float(f'{factor * values["learning_rate"]:.2g}')
    key = [finished[name].fingerprint, values, trainer().task._asdict()]
    if done.get(name, {}).get('key') != key:
      result = _reported(trainer(), board, name, values, SEEDS[0])
      done[name] = {'key': key, **result._asdict()}
      origin = records.origin()
    runs[name] = done[name]
    # All that is done stays stored, in case the next run is interrupted.
    _save_fine_tuning(board, before, runs, data=done, **origin)


def _save_fine_tuning(
  board: Board, before: float, runs: dict[str, dict], **fields: Any
) -> None:
  records.write(
    PRETRAINED,
    folder=board.folder,
    command=f'{board_lib.COMMAND} --pretrained',
    kind='measured',
    seeds=SEEDS[:1],
    note=f'In nats per token, from {before:.3f} before fine-tuning.',
    columns=[
      Column('entry'),
      Column('test loss', '', '.3f'),
      Column('link bytes', 'MB', ',.0f', 1e-6),
      Column('learning rate'),
    ],
    rows=[
      [name, x['losses'][-1], x['link_bytes'], x['key'][1]['learning_rate']]
      for name, x in runs.items()
    ],
    **fields,
  )

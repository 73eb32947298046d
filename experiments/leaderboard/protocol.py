"""Which runs are done, in which order: tuning, fresh seeds, and the checks."""

from __future__ import annotations

import contextlib
import pathlib
from collections.abc import Callable, Iterator, Sequence

import filelock

from experiments import programs, records
from experiments.leaderboard import board as board_lib
from experiments.leaderboard import training, variants
from experiments.leaderboard.board import TUNING_SEEDS, Board
from jax_dsgd.trainer.results import tuning

Trainer = Callable[[], training.Trainer]  # Builds it only if a run is missing.


def run(
  board: Board, names: Sequence[str], trainer: Trainer, locks: pathlib.Path
) -> None:
  """Does the missing and stale runs of these entries, unless another process has one."""
  for name in claimed(names, locks, board.name):
    today = variants.program(board.entries[name], board.task)
    for progress in _advance(board, name, today, trainer):
      with writing(locks):
        board.save({name: progress}, {name: {'hash': today}} if today else {})


def claimed(
  names: Sequence[str], locks: pathlib.Path, prefix: str
) -> Iterator[str]:
  """Yields the names that no other process has, and holds each one's lock meanwhile."""
  for name in names:
    try:
      claim = filelock.FileLock(locks / f'{prefix}-{name}.lock').acquire(
        blocking=False
      )
    except filelock.Timeout:
      continue
    with claim:
      yield name


def writing(locks: pathlib.Path) -> contextlib.AbstractContextManager[object]:
  """Returns the lock of the result files."""
  return filelock.FileLock(locks / '_results.lock')


def _advance(
  board: Board, name: str, program: str, trainer: Trainer
) -> Iterator[board_lib.Progress]:
  """Yields an entry's progress after each missing run."""
  entry = board.entries[name]
  progress = board.read()[name]
  if not programs.is_done(board.name, board.folder, name, program):
    progress = board_lib.Progress(entry.fingerprint, seeds=progress.seeds)
  commit = records.origin()['commit']
  while not progress.is_done:
    trial = (
      None
      if progress.runs or not entry.tuned
      else tuning.next_values(entry.start, progress.trials, len(TUNING_SEEDS))
    )
    values = trial or board.values(name, progress)
    if trial:
      seed = TUNING_SEEDS[len(tuning.losses_of(trial, progress.trials))]
    else:
      seed = board.seeds[len(progress.runs)]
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
  values = board.values(name, progress)
  result = _reported(trainer(), board, name, values, board.seeds[0])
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

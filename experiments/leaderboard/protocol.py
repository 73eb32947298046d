"""Which runs are done, in which order: tuning, fresh seeds, and the checks."""

from __future__ import annotations

import contextlib
import pathlib
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import filelock

from experiments import programs, records
from experiments.leaderboard import board as board_lib
from experiments.leaderboard import training, variants
from experiments.leaderboard.board import TUNING_SEED, TUNING_SEEDS, Board
from experiments.leaderboard.entry import Entry
from experiments.records import Column
from jax_dsgd.trainer.results import tuning

PRETRAINED = f'{board_lib.NAME}-pretrained'
_FINE_TUNING_RATE = (
  1e-4  # the baseline's first; the others keep their ratio to it
)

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


def fine_tune(board: Board, trainer: Trainer) -> None:
  """Tunes the learning rate of every entry on a pretrained model, with one seed."""
  task = trainer().task._asdict()
  done = {}
  if records.exists(PRETRAINED, board.folder):
    done = dict(records.read(PRETRAINED, board.folder).data)
  before = float(trainer().test_loss(trainer().initial_params(TUNING_SEED)))
  baseline = board.entries[board_lib.BASELINE]
  factor = _FINE_TUNING_RATE / baseline.start['learning_rate']
  for name in dict.fromkeys([baseline.name, *board.entries]):
    entry = board.entries[name]
    key = [entry.fingerprint, task]
    today, start = variants.program(entry, board.task), time.process_time()
    is_current = programs.is_done(PRETRAINED, board.folder, name, today)
    if not is_current or done[name]['key'] != key:
      done[name] = {'key': key, 'trials': []}
    trials = done[name]['trials']
    trials[:] = [(x, float(loss)) for x, loss in trials]
    rate = float(f'{factor * entry.start["learning_rate"]:.2g}')
    if not entry.tuned:
      rate = tuning.best(done[baseline.name]['trials'])['learning_rate']
    while values := _next_trial(entry, {'learning_rate': rate}, trials):
      all_values = {**entry.start, **values}
      result = _reported(trainer(), board, name, all_values, TUNING_SEED)
      trials.append((values, result.losses[-1]))
      done[name]['link_bytes'] = result.link_bytes
      stamps = programs.stamped(PRETRAINED, board.folder, name, today, start)
      _save_fine_tuning(board, before, done, stamps)


def _next_trial(
  entry: Entry, start: tuning.Values, trials: Sequence[tuning.Trial]
) -> tuning.Values | None:
  """Returns the values to try next. An entry that is not tuned has one trial."""
  return (
    tuning.next_values(start, trials) if entry.tuned or not trials else None
  )


def _save_fine_tuning(
  board: Board, before: float, done: dict[str, Any], stamps: programs.Stamps
) -> None:
  """Writes all trials, and a row for each entry whose tuning is finished."""
  task = done[board_lib.BASELINE]['key'][1]
  best_gain = before - min(
    float(x) for _, x in done[board_lib.BASELINE]['trials']
  )
  rows = []
  for name, entry in board.entries.items():
    stored = done.get(name, {})
    is_current = stored.get('key') == [entry.fingerprint, task]
    trials = [(x, float(y)) for x, y in stored['trials']] if is_current else []
    if _next_trial(entry, entry.start, trials):
      rows.append([name, 'not run yet', None, None, None, None])
      continue
    loss = min(x for _, x in trials)
    gain = (before - loss) / best_gain
    rate = tuning.best(trials)['learning_rate']
    rows.append([name, loss, gain, stored['link_bytes'], rate, len(trials)])
  records.write(
    PRETRAINED,
    folder=board.folder,
    command=f'{board_lib.COMMAND} --pretrained',
    kind='measured',
    seeds=[TUNING_SEED],
    note=f'The best trial in nats per token, from {before:.3f} before fine-tuning.',
    columns=[
      Column('entry'),
      Column('test loss', '', '.3f'),
      Column(f"share of {board_lib.BASELINE}'s gain", '%', '.0f', 100),
      Column('link bytes', 'MB', ',.0f', 1e-6),
      Column('learning rate'),
      Column('trials'),
    ],
    rows=rows,
    data=done,
    programs=stamps,
  )

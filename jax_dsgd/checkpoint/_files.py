"""The files of checkpoints: whether all processes see them, and whether they have changed."""

from __future__ import annotations

import hashlib
import itertools
import json
import os
import pathlib
import time

import jax
import numpy as np
from jax.experimental import multihost_utils

CHECKSUMS = 'checksums.json'
DAMAGED = 'damaged'
# What Orbax writes into the folder of a step. Other files there are the user's.
_OWN = ('_CHECKPOINT_METADATA', 'commit_success.txt', 'leaves', 'state')


def require_shared(directory: str) -> None:
  """Raises if a process does not see what process 0 writes to the directory."""
  number = multihost_utils.broadcast_one_to_all(np.int32(time.time() % 1e9))
  mark = pathlib.Path(directory, f'shared-{number}')
  if jax.process_index() == 0:
    mark.parent.mkdir(parents=True, exist_ok=True)
    mark.touch()
  # Network file systems may show a new file late.
  deadline = time.monotonic() + 5
  while not mark.exists() and time.monotonic() < deadline:
    time.sleep(0.1)
  sees = np.ravel(multihost_utils.process_allgather(np.array(mark.exists())))
  if jax.process_index() == 0:
    mark.unlink()
  if not sees.all():
    blind = ', '.join(map(str, np.flatnonzero(~sees)))
    raise ValueError(
      f'Checkpoints: directory must be one that all processes share, got {directory}, which is '
      f'another folder on process {blind}'
    )


def steps(directory: str) -> set[int]:
  """Returns the steps that have a folder. Unlike Orbax's glob, it raises on read errors."""
  with os.scandir(directory) as entries:
    names = [entry.name for entry in entries if entry.is_dir()]
  return {int(x) for x in names if x.isdecimal() and x == str(int(x))}


def checksums(folder: pathlib.Path) -> dict[str, str]:
  """Returns the checksum of every file of a checkpoint, by its path."""
  files = sorted(path for path in folder.rglob('*') if path.is_file())
  names = (str(path.relative_to(folder)) for path in files)
  return {name: _checksum(folder / name) for name in filter(_is_own, names)}


def is_unchanged(folder: pathlib.Path) -> bool:
  """Whether the listed files have their checksums; True if a killed run left no list.

  Raises:
    OSError: a file exists but cannot be read, which is no sign of damage.
  """
  try:
    listed = dict(json.loads((folder / CHECKSUMS).read_bytes()))
  except FileNotFoundError:
    return True
  except (TypeError, ValueError):
    return False
  try:
    names = filter(_is_own, listed)
    return all(_checksum(folder / name) == listed[name] for name in names)
  except FileNotFoundError:
    return False


def move_aside(folder: pathlib.Path) -> None:
  """Moves a checkpoint to `damaged/STEP`, or to `damaged/STEP.N` if that exists."""
  first = folder.parent / DAMAGED / folder.name
  first.parent.mkdir(exist_ok=True)
  numbered = (first.with_suffix(f'.{n}') for n in itertools.count(1))
  targets = itertools.chain([first], numbered)
  folder.rename(next(target for target in targets if not target.exists()))


def _is_own(name: str) -> bool:
  return name.partition(os.sep)[0] in _OWN


def _checksum(path: pathlib.Path) -> str:
  with path.open('rb') as file:
    return hashlib.file_digest(file, 'sha1').hexdigest()

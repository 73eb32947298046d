"""The files of checkpoints: whether all processes see them, and whether they are whole."""

from __future__ import annotations

import contextlib
import enum
import errno
import hashlib
import itertools
import json
import os
import pathlib
import threading
from collections.abc import Callable
from typing import Any

from jax_dsgd._internal import paths, shared_folder

CHECKSUMS = 'checksums.json'
DAMAGED = 'damaged'
_COMMIT = 'commit_success.txt'
_METADATA = '_CHECKPOINT_METADATA'
_PERMANENT = 'keep_forever'
_UNFINISHED = '.orbax-checkpoint-tmp'
# What Orbax writes into the folder of a step. Other files there are the user's.
_OWN = (_METADATA, _COMMIT, 'leaves', 'state')


class Condition(enum.IntEnum):
  """What the folder of a step holds."""

  WHOLE = 0
  DAMAGED = 1
  UNCOMMITTED = 2  # A save to an object store that did not finish


def fill_empty_bucket(directory: pathlib.Path) -> None:
  """Writes an empty object if the bucket has none.

  With a role for objects only, gcsfs takes an empty bucket for a missing one, and
  fails when Orbax creates a folder.
  """
  if paths.is_bucket(directory) and not paths.entries(directory):
    name = str(directory).split('/')[2]
    if not paths.of(f'gs://{name}').exists():
      paths.write_text(directory / '.keep', '')


def require_shared(directory: pathlib.Path) -> None:
  """Raises if a process does not see what process 0 writes to the directory."""
  if processes := shared_folder.blind_processes(directory):
    blind = ', '.join(map(str, processes))
    raise ValueError(
      f'Checkpoints: directory must be one that all processes share, got {directory}, which is '
      f'another folder on process {blind}'
    )


def steps(directory: pathlib.Path) -> set[int]:
  """Returns the steps that have a folder. Unlike Orbax, it raises on read errors."""
  names = [x for x, is_folder in paths.entries(directory).items() if is_folder]
  return {int(x) for x in names if x.isdecimal() and x == str(int(x))}


class Folders:
  """The folders of steps, finished or not, that a writer has found or made itself."""

  def __init__(self, directory: pathlib.Path):
    self._known = set(paths.entries(directory))

  def claim(self, folder: pathlib.Path) -> int:
    """Returns 1 if another writer has begun this step or a later one, else takes it.

    It needs no lock. Orbax would replace the files of that writer.
    """
    for name in paths.entries(folder.parent).keys() - self._known:
      step = name.removesuffix(_UNFINISHED)
      if step.isdecimal() and int(step) >= int(folder.name):
        return 1
    self._known |= {folder.name, folder.name + _UNFINISHED}
    return 0


def metadata(folder: pathlib.Path) -> dict[str, Any]:
  """Returns what Orbax noted about a step; nothing if that is missing or cut off."""
  try:
    return json.loads((folder / _METADATA).read_bytes())
  except (FileNotFoundError, ValueError, RecursionError):
    return {}


def notes(folder: pathlib.Path) -> dict[str, Any]:
  """Returns what `Checkpoints.save` has noted about a step."""
  return metadata(folder).get('custom_metadata') or {}


def mark(folder: pathlib.Path) -> None:
  """Marks a step as permanent, in a new file, so that its checksums stay valid."""
  paths.write_text(folder / _PERMANENT, '')


def is_marked(folder: pathlib.Path) -> bool:
  """Whether a step was saved as permanent, or marked since."""
  return 'permanent' in notes(folder) or _PERMANENT in paths.entries(folder)


def open_manager(directory: pathlib.Path, options: Any) -> Any:
  """Returns Orbax's `CheckpointManager`, which reads the metadata of all steps."""
  import orbax.checkpoint as ocp

  class Manager(ocp.CheckpointManager):
    """Shows this process's `failure`, which Orbax raises only once all others have ended."""

    failure: Exception | None = None

    def reached_preemption(self, step: int) -> bool:
      # Orbax would ask JAX at which step to stop, by the same counter as
      # `processes.Watch`, which then would never be told.
      return False

    def _wait_for_checkpointers(self) -> None:
      try:
        super()._wait_for_checkpointers()
      except Exception as error:
        self.failure = error
        raise

  try:
    return Manager(paths.for_orbax(directory), options=options)
  except RecursionError:
    raise ValueError(
      f'a file {directory}/STEP/{_METADATA} is nested too deeply: move that step away'
    ) from None


def condition(folder: pathlib.Path) -> Condition:
  """Verifies the listed files. If a killed run left no checksums, the commit decides.

  Raises:
    OSError: a file exists but cannot be read, which is no sign of damage.
  """
  names = paths.entries(folder)
  if CHECKSUMS not in names:
    if _COMMIT in names or metadata(folder).get('commit_timestamp_nsecs'):
      return Condition.WHOLE
    # Elsewhere a folder gets its name only with the commit.
    in_place = paths.is_object_store(folder)
    return Condition.UNCOMMITTED if in_place else Condition.DAMAGED
  text = (folder / CHECKSUMS).read_bytes()
  try:
    listed = dict(json.loads(text))
  except (TypeError, ValueError, RecursionError):
    return Condition.DAMAGED
  try:
    same = all(
      _checksum(folder / x) == listed[x] for x in filter(_is_own, listed)
    )
  except FileNotFoundError:
    same = False
  return Condition.WHOLE if same else Condition.DAMAGED


def is_foreign(folder: pathlib.Path) -> bool:
  """Whether a folder has files, but none of a checkpoint."""
  names = paths.entries(folder)
  return bool(names) and names.keys().isdisjoint(_OWN)


def require_manifest(folder: pathlib.Path) -> None:
  """Raises `OSError` if the step that is about to be committed has no index of its arrays.

  If one listing fails, Orbax silently merges no arrays. It would commit a step
  that cannot be read, and then remove the oldest one.
  """
  if not paths.is_object_store(folder):
    folder = folder.with_suffix(_UNFINISHED)
  names = paths.entries(folder / 'state')
  has_parts = any(name.startswith('ocdbt.process') for name in names)
  if has_parts and 'manifest.ocdbt' not in names:
    raise OSError(errno.EIO, os.strerror(errno.EIO), str(folder))


def remove_unfinished(folder: pathlib.Path) -> None:
  """Frees the space that the failed save of a step has taken, if the storage allows it."""
  with contextlib.suppress(OSError):
    if not paths.is_object_store(folder):
      paths.for_orbax(folder.with_suffix(_UNFINISHED)).rmtree()
    elif condition(folder) == Condition.UNCOMMITTED:
      paths.for_orbax(folder).rmtree()


def move_aside(folder: pathlib.Path) -> None:
  """Moves a checkpoint to `damaged/STEP`, or to `damaged/STEP.N` if that exists."""
  aside = folder.parent / DAMAGED
  taken = paths.entries(aside)
  names = (f'{folder.name}.{n}'.removesuffix('.0') for n in itertools.count())
  target = aside / next(name for name in names if name not in taken)
  paths.make_folder(aside)
  if not paths.is_object_store(folder):
    folder.rename(target)
    return
  # The checksums go last, so that an interrupted move leaves a damaged step.
  for name in sorted(paths.files(folder), key=lambda name: name == CHECKSUMS):
    paths.move_file(folder / name, target / name)
  # Only empty folders are left, or the objects with which TensorFlow marks them.
  paths.for_orbax(folder).rmtree(missing_ok=True)


class Sealer(threading.Thread):
  """Waits for the commit of a save, and then writes its checksums, beside the training.

  Attributes:
    hash_error: what kept it from writing them. The checkpoint is complete anyway.
  """

  def __init__(self, wait: Callable[[], None], folder: pathlib.Path):
    super().__init__(daemon=True)
    self.hash_error: OSError | None = None
    self._wait = wait
    self._folder = folder
    self._canceled = threading.Event()

  def run(self) -> None:
    try:
      self._wait()
    except Exception:  # Orbax raises it in the training thread too.
      return
    try:
      if condition(self._folder) != Condition.WHOLE:
        return
      names = filter(_is_own, paths.files(self._folder))
      digests = {
        x: _checksum(self._folder / x, self._canceled.is_set) for x in names
      }
      if not self._canceled.is_set():
        paths.write_text(
          self._folder / CHECKSUMS, json.dumps(digests, indent=1)
        )
    except OSError as error:
      self.hash_error = error

  def finish(self, timeout: float | None) -> None:
    """Waits for the checksums, and gives them up after the timeout."""
    self.join(timeout)
    self._canceled.set()
    self.join()


def _is_own(name: str) -> bool:
  return name.partition('/')[0] in _OWN


def _checksum(
  path: pathlib.Path, is_canceled: Callable[[], bool] = lambda: False
) -> str:
  if is_canceled():
    return ''
  digest = hashlib.sha1()
  with path.open('rb') as file:
    while not is_canceled() and (block := file.read(1 << 22)):
      digest.update(block)
  return digest.hexdigest()

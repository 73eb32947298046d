"""The files of checkpoints: whether all processes see them, and whether they are whole."""

from __future__ import annotations

import base64
import contextlib
import enum
import errno
import hashlib
import itertools
import json
import os
import pathlib
import threading
import warnings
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
    saves = filter(_is_unfinished, (directory / x for x in self._known))
    self._unfinished = {x: list(paths.files(x)) for x in saves}
    self.lock = contextlib.ExitStack()  # Held from `claim` until the commit

  def claim(self, folder: pathlib.Path) -> int:
    """Returns 1 if another writer has begun this step or a later one, else takes it.

    Orbax would replace the files of that writer. A save that was unfinished at the
    start is deleted, unless its writer holds the lock or has added files since.
    """
    is_alone = self._try_lock(folder.parent)
    while self._unfinished:
      save, files = self._unfinished.popitem()
      if is_alone and files == list(paths.files(save)):
        remove_unfinished(save)
      else:
        self._known.discard(save.name)
    for name in paths.entries(folder.parent).keys() - self._known:
      step = name.removesuffix(_UNFINISHED)
      if step.isdecimal() and int(step) >= int(folder.name):
        return 1
    self._known |= {folder.name, folder.name + _UNFINISHED}
    return 0

  def _try_lock(self, directory: pathlib.Path) -> bool:
    """Returns False if another writer holds the lock. Buckets and Windows have none."""
    try:
      import fcntl

      self.lock.callback(os.close, fd := os.open(directory, os.O_RDONLY))
      fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except (ImportError, OSError) as error:
      return not isinstance(error, BlockingIOError)
    return True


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

  outdated: set[int] = set()  # The steps that are still to be deleted

  class Manager(ocp.CheckpointManager):
    """Shows this process's `failure`, which Orbax raises only once all others have ended."""

    failure: Exception | None = None

    def reached_preemption(self, step: int) -> bool:
      # Orbax would ask JAX at which step to stop, by the same counter as
      # `processes.Watch`, which then would never be told.
      return False

    def _wait_for_checkpointers(self) -> None:
      if self.failure:
        raise self.failure

    def _finalize(self, step: int, steps_to_remove: list[int]) -> None:
      # Orbax waits for the metadata first. If that fails, the other writes would go on, and
      # a later call would raise their error.
      metadata_written = self._non_blocking_metadata_store.wait_until_finished
      for wait in (super()._wait_for_checkpointers, metadata_written):
        try:
          wait()
        except Exception as error:
          self.failure = self.failure or error
      # Orbax would report a failed deletion as a failure of the committed save.
      super()._finalize(step, [])
      outdated.update(steps_to_remove)
      for old in sorted(outdated):
        try:
          if not _is_unfinished(directory / str(old)):
            self._checkpoint_deleter.delete(old)
          outdated.remove(old)
        except Exception as error:
          text = f'cannot delete step {old} in {directory} for now: {error}'
          warnings.warn(text, stacklevel=1)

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
    hashes = dict(json.loads(text))
    crcs = dict(hashes.get('crc32c', {}))
  except (TypeError, ValueError, RecursionError):
    return Condition.DAMAGED
  listed = paths.listed_checksums(folder)
  try:
    same = all(
      _checksum(folder / x) == hashes[x] for x in filter(_is_own, hashes)
    ) and all(
      (listed.get(x) or _crc32c(folder / x)) == crcs[x]
      for x in filter(_is_own, crcs)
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
  """Deletes a failed or killed save, if the storage allows it. The user's files stay."""
  with contextlib.suppress(Exception):  # Not only `OSError` in a bucket
    if not paths.is_object_store(folder):
      folder = folder.with_suffix(_UNFINISHED)
    if folder.suffix or condition(folder) == Condition.UNCOMMITTED:
      # The metadata goes last, since `_is_unfinished` needs it after another kill.
      for name, is_folder in sorted(paths.entries(folder).items())[::-1]:
        if name.removesuffix(_UNFINISHED) in (*_OWN, CHECKSUMS):
          path = paths.for_orbax(folder / name)
          (path.rmtree if is_folder else path.unlink)()
      if not paths.entries(folder):
        paths.for_orbax(folder).rmtree()


def move_aside(folder: pathlib.Path) -> None:
  """Moves a checkpoint to `damaged/STEP`, or to `damaged/STEP.N` if that exists."""
  if _is_unfinished(folder) or not folder.exists():
    return  # `Folders.claim` has spared or deleted it.
  aside = folder.parent / DAMAGED
  taken = paths.entries(aside)
  names = (f'{folder.name}.{n}'.removesuffix('.0') for n in itertools.count())
  target = aside / next(name for name in names if name not in taken)
  # The checksums go last, so that an interrupted move leaves a damaged step.
  paths.move_folder(folder, target, last=CHECKSUMS)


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
      # A file is read only if the storage lists no checksum of it.
      crcs = paths.listed_checksums(self._folder)
      names = filter(_is_own, {*paths.files(self._folder)} - crcs.keys())
      digests = {
        x: _checksum(self._folder / x, self._canceled.is_set) for x in names
      } | ({'crc32c': crcs} if crcs else {})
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


def _is_unfinished(folder: pathlib.Path) -> bool:
  """Whether Orbax has begun a save in a folder, and has not committed it."""
  step = folder.name.removesuffix(_UNFINISHED)
  if not step.isdecimal() or os.path.islink(folder):
    return False
  if folder.suffix:
    return True
  is_open = CHECKSUMS not in paths.entries(folder) and bool(metadata(folder))
  return is_open and condition(folder) == Condition.UNCOMMITTED


def _is_own(name: str) -> bool:
  """Whether Orbax writes a file. The checksums of release 0.9.0 may also list folders."""
  return name.partition('/')[0] in _OWN and not name.endswith('/')


def _crc32c(path: pathlib.Path) -> str:
  """Returns the checksum that a bucket would list, for a file that was copied from one."""
  import google_crc32c  # Orbax installs it, through gcsfs.

  digest = _checksum(path, algorithm=google_crc32c.Checksum)
  return base64.b64encode(bytes.fromhex(digest)).decode()


def _checksum(
  path: pathlib.Path,
  is_canceled: Callable[[], bool] = lambda: False,
  algorithm: Callable[[], Any] = hashlib.sha1,
) -> str:
  if is_canceled():
    return ''
  digest = algorithm()
  with path.open('rb') as file:
    while not is_canceled() and (block := file.read(1 << 22)):
      digest.update(block)
  return digest.digest().hex()

"""A site's copy of the run's checkpoints on its own disk, so that a resume need not upload them.

A leaf is the file `RUN/STEP/DIGEST` in the user's cache. It is only ever a shortcut: the
driver's checkpoint says which digests the state has, and a file is checked before it is used.
"""

from __future__ import annotations

import contextlib
import os
import pathlib
import shutil
import time
from collections.abc import Collection, Mapping

import numpy as np

_ABANDONED = 14 * 24 * 3600  # seconds after which the copy of another run goes
_SETTING = 'JAX_DSGD_SITE_COPIES'  # a folder in place of the cache, or 'off'


def write(
  run: str, step: int, contents: Mapping[bytes, np.ndarray], kept: int
) -> None:
  """Writes the leaves of a step, and first removes all other steps but one."""
  if os.environ.get(_SETTING) == 'off':
    return
  root = _root()
  root.mkdir(0o700, parents=True, exist_ok=True)
  remove(run, but=(step, kept))
  for other in root.iterdir():
    with contextlib.suppress(FileNotFoundError):
      if other.stat().st_mtime < time.time() - _ABANDONED:
        shutil.rmtree(other, ignore_errors=True)
  folder = root / run / str(step)
  folder.mkdir(parents=True, exist_ok=True)
  try:
    for digest, x in contents.items():
      (folder / digest.hex()).write_bytes(x.data)
  except OSError:
    shutil.rmtree(folder, ignore_errors=True)  # The disk may be full.
    raise


def read_into(run: str, digest: bytes, out: np.ndarray) -> bool:
  """Reads the bytes of a leaf; returns whether there is a file of their size."""
  for path in (_root() / run).glob(f'*/{digest.hex()}'):
    with contextlib.suppress(OSError), path.open('rb') as file:
      if file.readinto(out.data) == out.size:
        return True
  return False


def remove(run: str, but: Collection[int] = ()) -> None:
  """Removes the steps of a run, except some."""
  folder = _root() / run
  for path in folder.glob('*') if but else [folder]:
    if path.name not in map(str, but):
      shutil.rmtree(path, ignore_errors=True)


def _root() -> pathlib.Path:
  home = os.environ.get('XDG_CACHE_HOME') or '~/.cache'
  if os.environ.get(_SETTING, '') not in ('', 'off'):
    home = os.environ[_SETTING]
  return pathlib.Path(home, 'jax_dsgd', 'sites').expanduser()

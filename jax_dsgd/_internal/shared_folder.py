"""Whether all processes see the same folder."""

from __future__ import annotations

import pathlib
import secrets
import time

import jax
import numpy as np

from jax_dsgd._internal import paths
from jax_dsgd._internal.unstable import multihost_utils


def blind_processes(directory: pathlib.Path) -> list[int]:
  """Returns the processes that do not see what process 0 writes there. All must call it."""
  number = np.int32(secrets.randbits(31))
  if jax.process_index() == 0:
    paths.make_folder(directory)
    (directory / f'shared-{number}').write_bytes(b'')
  # The others learn the name only once the file exists. If they looked earlier,
  # NFS would cache for up to a minute that it is missing.
  mark = directory / f'shared-{multihost_utils.broadcast_one_to_all(number)}'
  deadline = time.monotonic() + 5
  while not mark.exists() and time.monotonic() < deadline:
    time.sleep(0.1)
  sees = np.ravel(multihost_utils.process_allgather(np.array(mark.exists())))
  if jax.process_index() == 0:
    mark.unlink()
  return np.flatnonzero(~sees).tolist()

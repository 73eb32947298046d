"""The exit status of a command that fails, by which a restart loop knows whether to go on."""

from __future__ import annotations

import errno
import socket
import sys
from typing import NoReturn

from jax_dsgd.trainer.config import errors

TRANSIENT = 1
PERMANENT = 78  # EX_CONFIG of sysexits.h
STOPPED = 143  # 128 + SIGTERM: the run is not finished.

STORAGE_ERRORS = (
  errno.ENOSPC,
  errno.EDQUOT,
  errno.EIO,
  errno.ESTALE,
  errno.EROFS,
)
_NETWORK_ERRORS = (
  errno.ENETDOWN,
  errno.ENETUNREACH,
  errno.EHOSTDOWN,
  errno.EHOSTUNREACH,
)
_PASSING = (
  errors.TransientError,
  ConnectionError,
  TimeoutError,
  socket.gaierror,
)


def of(error: BaseException | None) -> int:
  """Returns `TRANSIENT` if a process, a disk or the network is among the causes of an error."""
  while error is not None:
    number = error.errno if isinstance(error, OSError) else None
    if (
      isinstance(error, _PASSING) or number in STORAGE_ERRORS + _NETWORK_ERRORS
    ):
      return TRANSIENT
    error = error.__cause__ or error.__context__
  return PERMANENT


def fail(error: BaseException) -> NoReturn:
  """Ends the program with one line, and the status of the error."""
  end = SystemExit(f'error: {error}')
  print(end, file=sys.stderr)
  end.code = of(error)
  raise end

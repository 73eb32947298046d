"""The token without which Ray's nodes and drivers let no one in."""

from __future__ import annotations

import contextlib
import functools
import os
import pathlib
import secrets
import shlex


def require(*, is_head: bool) -> None:
  """Turns on Ray's authentication, unless RAY_AUTH_MODE=disabled. A head creates the token.

  Raises:
    ValueError: there is no token, or other users have access to its file.
  """
  if os.environ.get('RAY_AUTH_MODE', '').lower() == 'disabled':
    return
  os.environ['RAY_AUTH_MODE'] = 'token'
  if os.environ.get('RAY_AUTH_TOKEN'):  # Ray then ignores the file.
    return
  default = pathlib.Path.home() / '.ray' / 'auth_token'
  file = pathlib.Path(os.environ.get('RAY_AUTH_TOKEN_PATH') or default)
  name = shlex.quote(str(file))
  if is_head:  # Ray would write a file that all users can read.
    private = functools.partial(os.open, mode=0o600)
    with contextlib.suppress(OSError):  # It exists, or is reported below.
      file.parent.mkdir(parents=True, exist_ok=True)
      with open(file, 'x', opener=private) as stream:
        stream.write(secrets.token_hex())
  if not (os.access(file, os.R_OK) and file.is_file() and file.stat().st_size):
    raise ValueError(
      f"Ray needs a token in {name}: copy the head's file there with `scp -p`, or set RAY_AUTH_TOKEN"
    )
  if file.stat().st_mode & 0o077 and os.name == 'posix':
    raise ValueError(
      f"other users have access to Ray's token: run `rm {name}`, and the head makes a new one; "
      f'if no one has read it, run `chmod 600 {name}`'
    )

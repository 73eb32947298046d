"""The token without which Ray's nodes and drivers let no one in."""

from __future__ import annotations

import contextlib
import functools
import importlib.metadata
import os
import pathlib
import secrets
import shlex


def variables(*, is_head: bool, is_local: bool = False) -> dict[str, str]:
  """Returns the variables that make Ray require a token. A head creates a missing one.

  Raises:
    ValueError: Ray is too old, or a cluster that is not local has no private token.
  """
  if os.environ.get('RAY_AUTH_MODE', '').lower() == 'disabled':
    return {}
  if [*map(int, importlib.metadata.version('ray').split('.')[:2])] < [2, 52]:
    raise ValueError("this Ray has no tokens: pip install 'ray>=2.52'")
  mode = {'RAY_AUTH_MODE': 'token'}
  if os.environ.get('RAY_AUTH_TOKEN'):  # Ray then ignores the file.
    return mode
  default = pathlib.Path.home() / '.ray' / 'auth_token'
  file = pathlib.Path(os.environ.get('RAY_AUTH_TOKEN_PATH') or default)
  name = shlex.quote(str(file))
  problem = f"Ray needs a token in {name}: copy the head's file with `scp -p`"
  problem += ', or set RAY_AUTH_MODE=disabled if the cluster has no token'
  with contextlib.suppress(OSError):
    if is_head and not file.exists():  # Ray would let all users read it.
      file.parent.mkdir(parents=True, exist_ok=True)
      with open(file, 'x', opener=functools.partial(os.open, mode=0o600)) as x:
        x.write(secrets.token_hex())
    if file.stat().st_mode & 0o077 and os.name == 'posix':
      problem = (
        f"other users have access to Ray's token: run `rm {name}` for a new one from the head, "
        f'or `chmod 600 {name}` if no one has read it'
      )
    elif file.read_bytes().strip():
      return mode
  if is_local:  # No other machine needs its token.
    return mode | {'RAY_AUTH_TOKEN': secrets.token_hex()}
  raise ValueError(problem)

"""Keeps a stored file, which anyone may have written, from calling functions of its choice.

Reading a file marks the names in it. A marked `'module:function'` is imported only if it is a
public part of the library, or if the reader has named it too.
"""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Callable, Mapping
from typing import Any

from jax_dsgd._internal.formats import modules
from jax_dsgd.trainer.config import errors

VARIABLE = 'JAX_DSGD_TRUST'
# The packages whose public functions only build parts of a run
_LIBRARY = re.compile(
  r'(optax(\.(contrib|losses|schedules))?|jax_dsgd(\.(algorithms(\._retired)?|clusters|codes'
  r'|compressors|memories|servers|simulation|topologies|transforms'
  r'|trainer\.(models|assembly\.stored_objects|data\.(blocks|datasets|feeds|splits|synthetic))))?):[a-z]\w*'
)
_named: set[str] = set()  # by the reader's own configs, in this process


class _Stored(str):
  """A name from a stored file, with all names of that file."""

  names: list[str]


def marked(value: Any) -> Any:
  """Returns the content of a stored file, with a mark on its names."""
  names = []

  def mark(name: str) -> str:
    names.append(name)
    name = _Stored(name)
    name.names = names
    return name

  return _map_names(mark, value)


def checked(value: Any) -> Any:
  """Returns the content of a stored file as the reader's own, if `require` accepts its names."""
  return _map_names(require, marked(value))


def require(name: str) -> str:
  """Returns a name that may be imported, or raises `errors.ConfigError`."""
  given = [*filter(None, os.environ.get(VARIABLE, '').split(','))]
  if isinstance(name, _Stored) and name not in {*_named, *given}:
    foreign = [
      x for x in name.names if not _LIBRARY.fullmatch(modules.current_name(x))
    ]
    if name in foreign:
      wanted = ','.join(dict.fromkeys(given + foreign))
      raise errors.ConfigError(
        f'a stored file would run the function {name!r}; if you trust that file, repeat the '
        f'command with {VARIABLE}={shlex.quote(wanted)}'
      )
  _named.add(str(name))
  return str(name)


def _map_names(
  function: Callable[[str], str], value: Any, key: str = ''
) -> Any:
  if isinstance(value, Mapping):
    return {k: _map_names(function, x, k) for k, x in value.items()}
  if isinstance(value, list | tuple):
    return type(value)(_map_names(function, x) for x in value)
  is_name = key in ('name', 'loss', 'metrics', 'state_metrics') and isinstance(
    value, str
  )
  return function(value) if is_name and ':' in value else value

"""The version of the table reader, by which an earlier run keeps its features."""

from __future__ import annotations

import contextlib
import contextvars
import re
import sys
import traceback
from collections.abc import Iterator, Mapping
from typing import Any

from jax_dsgd._internal import checks

LATEST = 2  # Raise it when the same table gets other features.
# A user's data set function may call the reader. This key cannot be one of its arguments.
KEY = 'reader version'
_CURRENT = contextvars.ContextVar('version', default=LATEST)
ADVICE = 'release 0.5.0 made other features of this table: pass version=1 to arrays for those'
# The tables that got this advice, and the modules that have read one on import, each with the
# modules through which it did
_changed_tables: list[str] = []
_importers: dict[str, set[str]] = {}


def current() -> int:
  """Returns the version for a call that names none."""
  return _CURRENT.get()


@contextlib.contextmanager
def reading(version: int | None) -> Iterator[None]:
  """Makes a version the current one; None keeps it."""
  checks.choice('version', version, (1, 2, None))
  token = _CURRENT.set(version or current())
  try:
    yield
  finally:
    _CURRENT.reset(token)


def key_of(dataset: Mapping[str, Any]) -> str:
  """Returns the key of the version in a config's data set; '' if a run records none."""
  name = dataset.get('name', '')
  return 'version' if name == 'arrays' else KEY if ':' in name else ''


def note_changed_table(path: str) -> None:
  """Records that a table has just got other features than in version 1."""
  _changed_tables.append(path)
  modules = _being_imported()
  for i, name in enumerate(modules):
    _importers.setdefault(name, set()).update(modules[: i + 1])


def _being_imported() -> list[str]:
  """Returns the modules whose top level is running, from the innermost on."""
  return [
    frame.f_globals.get('__name__', '')
    for frame, _ in traceback.walk_stack(sys._getframe())
    if frame.f_code.co_name == '<module>'
  ]


@contextlib.contextmanager
def importing_anew(module: str) -> Iterator[None]:
  """Hides a module that has read a table on import, if the current version gives other features."""
  is_due = current() == 1 and module not in ('__main__', *_being_imported())
  names = _importers.get(module, set()) if is_due else set()
  # An import finds a module by its full name, or in its package.
  hidden = []
  for name in sorted(names & sys.modules.keys(), reverse=True):
    hidden.append((sys.modules, name, sys.modules.pop(name)))
    package, _, last = name.rpartition('.')
    if last in (members := getattr(sys.modules.get(package), '__dict__', {})):
      hidden.append((members, last, members.pop(last)))
  try:
    yield
  finally:
    for members, name, value in hidden:
      members[name] = value


@contextlib.contextmanager
def advising() -> Iterator[None]:
  """Adds the advice to an error about the shape of a stored leaf, if a table has got it."""
  try:
    yield
  except Exception as error:
    if _changed_tables and re.search(
      r"leaf '.*' must be .*\d.*, got .*\d", str(error)
    ):
      error.args = (f'{error}; {_changed_tables[-1]}: {ADVICE}',)
    raise

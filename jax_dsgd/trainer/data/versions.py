"""The versions of the readers, by which a stored run keeps its features and tokens."""

from __future__ import annotations

import contextlib
import contextvars
import enum
import sys
import traceback
from collections.abc import Iterator, Mapping
from typing import Any

from jax_dsgd._internal import checks

# Version 2 drops the indexes of tables. Version 3 holds out the splits of a text, and refuses
# row numbers and scattered classes. Version 4 trains on no rejected answer, and refuses doubtful
# test files. Raise it when the same files are read in another way.
LATEST = 4
ALL = tuple(range(1, LATEST + 1))
# A user's data set function may call the reader. This key cannot be one of its arguments.
KEY = 'reader version'
_CURRENT = contextvars.ContextVar('version', default=LATEST)
# The modules that have read a table on import, each with the modules through which it did
_importers: dict[str, set[str]] = {}


class Text(enum.IntEnum):
  """The versions of the text reader, each named after the files whose tokens it changed."""

  FIRST = 1
  RECORDS = 2  # rows of CSV, long records, and texts with a start or end token
  CHATS = 3  # chats in other than the normal form, titles, and empty columns
  ALIASES = 4  # roles such as 'human', and tables without quoting
  SPEECH = 5  # such tables with whole cells in quotation marks
  SPLITS = 6  # folders and patterns with test files
  FEEDBACK = 7  # rejected answers, and files that may be test files


def text_reader() -> Text:
  """Returns the text reader of the current version."""
  return {4: Text.FEEDBACK, 3: Text.SPLITS}.get(current(), Text.SPEECH)


def current() -> int:
  """Returns the version for a call that names none."""
  return _CURRENT.get()


@contextlib.contextmanager
def reading(version: int | None) -> Iterator[None]:
  """Makes a version the current one; None keeps it."""
  checks.choice('version', version, (*ALL, None))
  token = _CURRENT.set(version or current())
  try:
    yield
  finally:
    _CURRENT.reset(token)


def key_of(dataset: Mapping[str, Any]) -> str:
  """Returns the key of the version in a config's data set; '' if a run records none."""
  name = dataset.get('name', '')
  is_reader = name in ('arrays', 'libsvm')
  return 'version' if is_reader else KEY if ':' in name else ''


def note_table() -> None:
  """Records the modules that are reading a file on import, for `importing_anew`."""
  modules = _being_imported() if current() == LATEST else []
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
  """Hides a module that has read a table on import, if the current version is an older one."""
  is_due = current() < LATEST and module not in ('__main__', *_being_imported())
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

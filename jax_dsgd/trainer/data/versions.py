"""The version of the table reader, by which an earlier run keeps its features."""

from __future__ import annotations

import contextlib
import contextvars
from collections.abc import Iterator, Mapping
from typing import Any

from jax_dsgd._internal import checks

LATEST = 2  # Raise it when the same table gets other features.
# A user's data set function may call the reader. This key cannot be one of its arguments.
KEY = 'reader version'
_CURRENT = contextvars.ContextVar('version', default=LATEST)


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

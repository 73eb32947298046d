"""The kinds of values that config fields take, and their checks."""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from jax_dsgd._internal import checks

ENGINES = ('spmd', 'pipelined', 'replay', 'ray', 'sites')


class Type(NamedTuple):
  """The values of a field.

  Attributes:
    text: describes them in the docs.
    check: `(where, value)`, raises `ValueError` for any other value.
    per_worker: whether the field holds one such value for each worker.
  """

  text: str
  check: Callable[[str, Any], object]
  per_worker: bool = False


class Field(NamedTuple):
  """A field of a config.

  Attributes:
    type: its values.
    default: its value unless set, also in workdirs that are older than the field.
    meaning: what it does.
    may_change: whether a run may resume with another value.
    engines: those that follow it. On the others it must have its default.
  """

  type: Type
  default: Any
  meaning: str
  may_change: bool = False
  engines: tuple[str, ...] = ENGINES


def _check_bool(where: str, value: Any) -> None:
  checks.instance(where, value, bool, 'True or False')


def check_each(where: str, values: Any, kind: Type, workers: int) -> None:
  """Raises `ValueError` unless there is one value of a kind per worker."""
  if not hasattr(values, '__len__') or len(values) != workers:
    raise ValueError(
      f'{where} must have one number per worker, {workers}, got {values}'
    )
  for worker, value in enumerate(values):
    kind.check(f'{where}[{worker}]', value)


def check_object(where: str, value: Any) -> None:
  """Raises `ValueError` unless the value is a dict with a name."""
  if not isinstance(value, Mapping) or 'name' not in value:
    raise ValueError(
      f"{where} must be {{'name': ..., argument: value}}, got {value!r}"
    )


def _check_text(where: str, value: Any) -> None:
  checks.instance(where, value, str, 'a string')


def patterns(value: Any) -> tuple[str, ...]:
  """Returns the patterns of a field that holds none, one or several."""
  if value is None:
    return ()
  return tuple(value) if isinstance(value, tuple | list) else (value,)


def _check_patterns(where: str, value: Any) -> None:
  for pattern in patterns(value):
    checks.instance(where, pattern, str, 'one or more strings')


def _check_window(where: str, value: Any) -> None:
  if not isinstance(value, tuple | list) or len(value) != 2:
    raise ValueError(f'{where} must be (start, stop), got {value!r}')
  start = checks.integer(f'{where}[0]', value[0], at_least=0)
  checks.integer(f'{where}[1]', value[1], at_least=start + 1)


def _check_resources(where: str, value: Any) -> None:
  for resources in value if isinstance(value, tuple | list) else [value]:
    checks.instance(where, resources, dict, "a dict, such as {'GPU': 1}")
    for name, amount in resources.items():
      checks.number(f'{where}.{name}', amount, above=0)


OBJECT = Type('object', check_object)
BOOL = Type('bool', _check_bool)
COUNT = Type('int >= 1', checks.integer)
NATURAL = Type('int >= 0', functools.partial(checks.integer, at_least=0))
FRACTION = Type(
  'float in [0, 1)', functools.partial(checks.number, at_least=0, below=1)
)
POSITIVE = Type('float > 0', functools.partial(checks.number, above=0))
RUNTIME = Type(
  'str',
  functools.partial(
    checks.choice, choices=('emulate', 'mesh', 'emulate_on_mesh', 'ray')
  ),
)
PATTERNS = Type('patterns', _check_patterns)
TEXT = Type('str', _check_text)
WINDOW = Type('(start, stop)', _check_window)
RESOURCES = Type('dict or list', _check_resources)

"""Argument checks with one voice: "local_steps: period must be an integer >= 1, got 0".

Private to the library. Every function takes `where`, the function and its
argument, and returns the checked value as a plain Python or NumPy value. NumPy
numbers pass wherever Python's do; booleans never count as numbers.
"""

from __future__ import annotations

import difflib
import json
import math
import os
import sys
import traceback
import warnings
from collections.abc import Iterable
from typing import Any

import numpy as np

_MAX_JSON_DEPTH = 100
_LIBRARIES = ('flax', 'jax', 'jax_dsgd', 'optax')


class UnboundAxisError(ValueError):
  """A collective was called outside of a runtime that binds its axis."""


class NoControlError(ValueError):
  """A transform that follows a policy was called without its field of `control`."""


class NoExchangeError(ValueError):
  """A method that leaves each worker its own model never communicates."""


class UnsupportedOptimizerError(ValueError):
  """A method was given an optimizer whose dense training it cannot follow."""


class NoGradFnError(ValueError):
  """A transform that takes gradients itself was called without `grad_fn`."""


def constant(where: str, value: Any, kind: str = 'number') -> None:
  """Refuses a JAX array where the program depends on the value.

  `optax.inject_hyperparams` traces every number, and calls every function as a
  schedule, unless it is told otherwise.
  """
  if hasattr(value, 'aval'):
    raise ValueError(
      f'{where} must be a Python {kind}, got a traced value: name it in static_args of '
      'optax.inject_hyperparams'
    )


def integer(
  where: str, value: Any, *, at_least: int = 1, at_most: int | None = None
) -> int:
  """Returns the value as an int.

  >>> integer('ring: n', np.int64(4))
  4
  >>> integer('ring: n', 0)
  Traceback (most recent call last):
  ValueError: ring: n must be an integer >= 1, got 0
  """
  constant(where, value)
  is_integer = isinstance(value, (int, np.integer)) and not isinstance(
    value, bool
  )
  if is_integer and value >= at_least and (at_most is None or value <= at_most):
    return int(value)
  rule = (
    f'>= {at_least}' if at_most is None else f'from {at_least} to {at_most}'
  )
  raise ValueError(f'{where} must be an integer {rule}, got {value!r}')


def integers(
  where: str, values: Iterable[Any], *, at_least: int = 1
) -> tuple[int, ...]:
  """Returns the values as a tuple of ints."""
  return tuple(
    integer(f'{where}[{i}]', x, at_least=at_least) for i, x in enumerate(values)
  )


def number(
  where: str,
  value: Any,
  *,
  at_least: float | None = None,
  above: float | None = None,
  at_most: float | None = None,
  below: float | None = None,
  static: bool = False,
) -> float:
  """Returns the value as a float: finite, and within the given bounds.

  A traced value cannot be checked and is returned as it is, unless the program
  depends on it (`static`).

  >>> number('top_k: fraction', 0.5, above=0, at_most=1)
  0.5
  >>> number('top_k: fraction', 2, above=0, at_most=1)
  Traceback (most recent call last):
  ValueError: top_k: fraction must be a number in (0, 1], got 2
  """
  if static:
    constant(where, value)
  if hasattr(value, 'aval'):
    try:
      value = value.item()
    except TypeError:  # of a traced value
      return value
  is_number = isinstance(
    value, (int, float, np.integer, np.floating)
  ) and not isinstance(value, bool)
  if (
    is_number
    and math.isfinite(value)
    and (at_least is None or value >= at_least)
    and (above is None or value > above)
    and (at_most is None or value <= at_most)
    and (below is None or value < below)
  ):
    return float(value)
  rule = _interval(at_least=at_least, above=above, at_most=at_most, below=below)
  raise ValueError(f'{where} must be {rule}, got {value!r}')


def array(
  where: str,
  value: Any,
  shape: tuple[int, ...],
  *,
  at_least: float | None = None,
  above: float = 0,
) -> np.ndarray:
  """Returns a read-only float64 array of finite numbers; a scalar is broadcast to the shape.

  Entries must be > `above`, or >= `at_least` where that is given. A matrix
  that is broadcast takes only the memory of the value.

  >>> array('Cluster: speeds', 2, (3,)).tolist()
  [2.0, 2.0, 2.0]
  >>> array('Cluster: speeds', [1, 0, 2], (3,))
  Traceback (most recent call last):
  ValueError: Cluster: speeds[1] must be finite and > 0, got 0.0
  """
  constant(where, value, 'sequence')
  try:
    if np.asarray(value).dtype == bool:
      raise TypeError('booleans are not numbers')
    view = np.broadcast_to(np.asarray(value, np.float64), shape)
  except (TypeError, ValueError, OverflowError):
    raise ValueError(
      f'{where} must be numbers of shape {list(shape)}, got {brief(value)}'
    ) from None
  if view.ndim > 1:
    view = view[tuple(slice(None if step else 1) for step in view.strides)]
  result = np.array(view)
  in_range = result > above if at_least is None else result >= at_least
  bound = f'> {above:g}' if at_least is None else f'>= {at_least:g}'
  entries(
    where, result, ~(np.isfinite(result) & in_range), f'be finite and {bound}'
  )
  result.setflags(write=False)
  return np.broadcast_to(result, shape)


def brief(value: Any) -> str:
  """Returns the `repr` of a value, cut to fit in a message."""
  text = repr(value)
  return text if len(text) <= 200 else f'{text[:150]} ... {text[-45:]}'


def fits_in_memory(what: str, nbytes: float) -> None:
  """Refuses a job that needs more than the physical memory, before it allocates any."""
  if not hasattr(os, 'sysconf'):  # Windows
    return
  memory = os.sysconf('SC_PHYS_PAGES') * os.sysconf('SC_PAGE_SIZE')
  if nbytes > memory:
    raise ValueError(
      f'{what} must fit in the {memory / 1e9:,.1f} GB of memory, '
      f'but would take {nbytes / 1e9:,.1f} GB'
    )


def entries(
  where: str, values: np.ndarray, wrong: np.ndarray, rule: str
) -> None:
  """Refuses an array of which any entry is marked as wrong, and names the first.

  >>> weights = np.array([1.0, -2.0])
  >>> entries('weights', weights, weights < 0, 'be >= 0')
  Traceback (most recent call last):
  ValueError: weights[1] must be >= 0, got -2.0
  """
  if wrong.any():
    index = tuple(np.argwhere(wrong)[0].tolist())
    place = ', '.join(map(str, index))
    raise ValueError(f'{where}[{place}] must {rule}, got {values[index]}')


def choice(where: str, value: Any, choices: Iterable[Any]) -> None:
  """Refuses a value that is not among the choices, and suggests the nearest name.

  >>> choice('cast: dtype', 'bfloat15', ['bfloat16', 'float8_e5m2'])
  Traceback (most recent call last):
  ValueError: cast: dtype must be 'bfloat16' or 'float8_e5m2', got 'bfloat15' (did you mean
    'bfloat16'?)
  """
  choices = list(choices)
  if value in choices and not isinstance(value, bool):
    return
  *others, last = map(repr, choices)
  listed = f'{", ".join(others)} or {last}' if others else last
  names = [name for name in choices if isinstance(name, str)]
  near = difflib.get_close_matches(str(value), names, 1)
  hint = f' (did you mean {near[0]!r}?)' if near else ''
  raise ValueError(f'{where} must be {listed}, got {value!r}{hint}')


def instance(where: str, value: Any, kind: type, example: str) -> None:
  """Refuses a value of another type, such as a function that was not called.

  >>> instance('mix_neighbors: topology', 'ring', dict, 'a topology, such as topologies.ring(8)')
  Traceback (most recent call last):
  ValueError: mix_neighbors: topology must be a topology, such as topologies.ring(8), got 'ring'
  """
  if not isinstance(value, kind):
    raise ValueError(f'{where} must be {example}, got {value!r}')


def transform(where: str, value: Any) -> Any:
  """Returns an optax transform, or any object with the same two functions.

  >>> transform('local_steps: inner', 0.1)
  Traceback (most recent call last):
  ValueError: local_steps: inner must be an optax transform, such as optax.sgd(0.1), got 0.1
  """
  if hasattr(value, 'init') and hasattr(value, 'update'):
    return value
  raise ValueError(
    f'{where} must be an optax transform, such as optax.sgd(0.1), got {value!r}'
  )


def warn(text: str) -> None:
  """Warns at the user's line, however many wrappers stand between it and a transform."""
  frames = traceback.walk_stack(sys._getframe())
  packages = (x.f_globals.get('__name__', '').split('.')[0] for x, _ in frames)
  levels = (i for i, x in enumerate(packages, 1) if x not in _LIBRARIES)
  warnings.warn(text, stacklevel=next(levels, 2))


def json_object(where: str, content: bytes) -> dict[str, Any]:
  """Parses a JSON object that is shallow enough for recursive code to walk.

  >>> json_object('config.json', b'[1]')
  Traceback (most recent call last):
  ValueError: config.json must be a JSON object, got [1]
  """
  too_deep = f'{where} must be nested at most {_MAX_JSON_DEPTH} levels deep'
  try:
    value = json.loads(content)
  except ValueError as error:
    raise ValueError(f'{where} must be JSON: {error}') from None
  except RecursionError:
    raise ValueError(too_deep) from None

  level = [value]
  for _ in range(_MAX_JSON_DEPTH):
    level = [
      child
      for node in level
      if isinstance(node, dict | list)
      for child in (node.values() if isinstance(node, dict) else node)
    ]
  if any(isinstance(node, dict | list) for node in level):
    raise ValueError(too_deep)
  if not isinstance(value, dict):
    raise ValueError(f'{where} must be a JSON object, got {brief(value)}')
  return value


def _interval(
  *,
  at_least: float | None,
  above: float | None,
  at_most: float | None,
  below: float | None,
) -> str:
  """Describes the numbers within the bounds: "a number in (0, 1]", "a number >= 0"."""
  lower = at_least if above is None else above
  upper = at_most if below is None else below
  if lower is None and upper is None:
    return 'a finite number'
  if upper is None:
    return f'a number {">=" if above is None else ">"} {lower:g}'
  if lower is None:
    return f'a number {"<=" if below is None else "<"} {upper:g}'
  opening = '[' if above is None else '('
  closing = ']' if below is None else ')'
  return f'a number in {opening}{lower:g}, {upper:g}{closing}'

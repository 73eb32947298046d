"""Attaches old names and arguments to today's modules, functions and classes."""

from __future__ import annotations

import functools
import inspect
import operator
import pkgutil
import typing
import warnings
from collections.abc import Callable, Mapping
from types import ModuleType
from typing import Any

# `(today's function, *args, **kwargs) -> result`. It gets old and new calls.
Adapter = Callable[..., Any]
# Old name -> today's path in `jax_dsgd`, or (advice, a substitute).
Names = Mapping[str, str | tuple[str, Any]]
_F = typing.TypeVar('_F', bound=Callable[..., Any])
_ADAPTERS: dict[Callable[..., Any], Adapter] = {}

# Packages that may be on the stack between a program and an old name.
_LIBRARIES = {
  'absl',
  'contextlib',
  'dataclasses',
  'flax',
  'importlib',
  'jax',
  'jax_dsgd',
  'optax',
}


def warn(old: str, new: str) -> None:
  """Warns at the user's line. By default, Python hides warnings at a library's."""
  level = 1
  frame = inspect.currentframe()
  while frame and _is_library(str(frame.f_globals.get('__name__'))):
    # `warnings` does not count the frames of the import system.
    level += 'importlib._bootstrap' not in frame.f_code.co_filename
    frame = frame.f_back
  message = f'{old} is deprecated: use {new}'
  warnings.warn(message, DeprecationWarning, stacklevel=level)


def _is_library(module: str) -> bool:
  is_forwarder = module.startswith('experiments.compat.')
  return is_forwarder or module.partition('.')[0] in _LIBRARIES


def find(path: str) -> Any:
  """Returns the object at a dotted path in `jax_dsgd`, and imports what it needs."""
  return pkgutil.resolve_name(f'jax_dsgd.{path}')


def add_names(module: ModuleType, names: Names) -> None:
  """Gives a module old names, which `dir` and `__all__` do not list."""
  fallback = vars(module).get('__getattr__')

  def lookup(name: str) -> Any:
    if name in names:
      new = names[name]
      advice, value = (
        (f'jax_dsgd.{new}', find(new)) if isinstance(new, str) else new
      )
      warn(f'{module.__name__}.{name}', advice)
      return value
    if fallback is not None:
      return fallback(name)
    raise AttributeError(
      f'module {module.__name__!r} has no attribute {name!r}'
    )

  vars(module)['__getattr__'] = lookup


def add_attribute(
  cls: type, old: str, new: str, get: Callable[[Any], Any] | None = None
) -> None:
  """Gives instances an old attribute, which `dir` does not list: `new`, or the result of `get`."""
  fallback = getattr(cls, '__getattr__', object.__getattribute__)

  def lookup(self: Any, name: str) -> Any:
    if name != old:
      return fallback(self, name)
    warn(f'{cls.__name__}.{old}', new)
    return (get or operator.attrgetter(new))(self)

  cls.__getattr__ = lookup


def takes_old_calls(function: _F) -> _F:
  """Marks a function whose calls of release 60c01fe are translated by `compat.library`."""

  @functools.wraps(function)
  def call(*args, **kwargs):
    return _ADAPTERS[call](function, *args, **kwargs)

  _ADAPTERS[call] = operator.call
  return typing.cast(_F, call)


def adapted(function: _F, adapter: Adapter) -> _F:
  """Returns a function with the same signature whose calls go through an adapter."""

  @functools.wraps(function)
  def call(*args, **kwargs):
    return adapter(function, *args, **kwargs)

  return typing.cast(_F, call)


def adapt(owner: Any, name: str, adapter: Adapter) -> None:
  """Sends the calls of a method, or of a function that `takes_old_calls`, through an adapter."""
  function = getattr(owner, name)
  if isinstance(owner, type):
    method = adapted(function, adapter)
    setattr(owner, name, staticmethod(method) if name == '__new__' else method)
  elif function in _ADAPTERS:
    _ADAPTERS[function] = adapter
  else:
    raise TypeError(f'{name} must be marked with takes_old_calls')


def rename_arguments(owner: Any, name: str, renamed: Mapping[str, str]) -> None:
  """Lets a function or method take old keywords."""
  where = owner.__name__ if isinstance(owner, type) else name

  def adapter(function, /, *args, **kwargs):
    for old, new in renamed.items():
      if old in kwargs:
        if new in kwargs:
          raise TypeError(f'{where}: pass only {new}, got also {old}')
        warn(f'{where}({old}=)', f'{new}=')
        kwargs[new] = kwargs.pop(old)
    return function(*args, **kwargs)

  adapt(owner, name, adapter)

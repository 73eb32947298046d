"""Digests of a notebook's values. They survive a restart, and change with anything that is used.

A pickle does not serve: it names functions without their code, and varies between processes.
"""

from __future__ import annotations

import copyreg
import dis
import hashlib
import inspect
import sys
import types
import uuid
from collections.abc import Iterator, Mapping
from pickle import PickleError
from typing import Any

import jax
import numpy as np

_ATOMS = (types.NoneType, bool, int, float, complex, str, bytes)
_NOT_CODE = {
  *'__annotations__ __dict__ __doc__ __firstlineno__ __slotnames__ __weakref__'.split(),
  '_abc_impl',
}
# What cannot be read, such as a lock, equals only itself. Each is kept, so that no id is reused.
_opaque: dict[int, tuple[Any, str]] = {}


def digest(value: Any) -> str:
  """Returns the digest of a value, with the code and the variables that its functions use."""
  known: dict[int, tuple[Any, str]] = {}

  def of(x):
    if type(x) in _ATOMS:
      return hashlib.sha256(
        x if type(x) is bytes else ascii(x).encode()
      ).hexdigest()
    if id(x) not in known:
      known[id(x)] = x, 'itself'
      try:
        parts = [*map(of, _parts(x))]
      except (TypeError, ValueError, RuntimeError, AttributeError, PickleError):
        token = _opaque.setdefault(id(x), (x, uuid.uuid4().hex))[1]
        parts = [token, *map(of, _visible_parts(x))]
      parts = sorted(parts) if type(x) in (set, frozenset) else parts
      known[id(x)] = x, of(' '.join([type(x).__name__, *parts]))
    return known[id(x)][1]

  return of(value)


def _parts(x: Any) -> Any:
  """Returns the values that make up a value."""
  if type(x) in (tuple, list, set, frozenset):
    return x
  if type(x) in (dict, types.MappingProxyType):
    return x.items()
  if isinstance(x, types.ModuleType):
    return [x.__name__]
  if isinstance(x, types.CodeType):
    return [
      x.co_varnames,
      *((y.opname, y.argval) for y in dis.get_instructions(x)),
    ]
  if name := _name_in_library(x):
    return [name]
  if isinstance(x, types.FunctionType):
    return _of_function(x)
  if isinstance(x, type):
    members = {k: y for k, y in vars(x).items() if k not in _NOT_CODE}
    return [x.__qualname__, x.__bases__, members]
  if isinstance(x, property):
    return [x.fget, x.fset]
  if isinstance(x, types.MethodType | classmethod | staticmethod):
    return [x.__func__, getattr(x, '__self__', None)]
  if isinstance(x, jax.Array):
    is_key = jax.numpy.issubdtype(x.dtype, jax.dtypes.prng_key)
    return [np.asarray(jax.random.key_data(x) if is_key else x)]
  if isinstance(x, jax.stages.Wrapped) and hasattr(x, '__wrapped__'):
    return [vars(x)['__wrapped__']]
  reduce = copyreg.dispatch_table.get(type(x))
  parts = reduce(x) if reduce else x.__reduce_ex__(4)
  return [[*y] if isinstance(y, Iterator) else y for y in parts]


def _visible_parts(x: Any) -> list[Any]:
  """Returns the values that may change inside an object that cannot be pickled."""
  if isinstance(x, types.GeneratorType):
    return [inspect.getgeneratorlocals(x), x.gi_frame and x.gi_frame.f_lasti]
  slots = inspect.getmembers_static(type(x), inspect.ismemberdescriptor)
  in_slots = [getattr(x, name, None) for name, _ in slots]
  return [type(x), getattr(x, '__dict__', None), in_slots]


def _name_in_library(x: Any) -> str:
  """Returns the name under which a function or a class can be imported; else ''."""
  module, name = (getattr(x, key, '') for key in ('__module__', '__qualname__'))
  if module == '__main__' or not (isinstance(name, str) and name):
    return ''
  found = sys.modules.get(module)
  for part in name.split('.'):
    found = getattr(found, part, None)
  is_builtin = isinstance(x, type) and module == 'builtins'
  return f'{module}.{name}' if found is x or is_builtin else ''


def _of_function(x: types.FunctionType) -> list[Any]:
  """A library's inner function counts by its name and its closure, and a notebook's by its code."""
  empty = types.CellType()
  closure = [y.cell_contents for y in x.__closure__ or () if y != empty]
  parts = [x.__qualname__, x.__defaults__, x.__kwdefaults__]
  if x.__globals__.get('__name__') != '__main__':
    # The first call of a schedule of optax turns its number of steps into a float.
    closure = [float(y) if type(y) is int and y < 2**53 else y for y in closure]
    return [x.__module__, closure, *parts]
  return [
    *parts,
    x.__code__,
    closure,
    vars(x),
    dict(_variables(x.__code__, x.__globals__)),
  ]


def _variables(
  code: types.CodeType, space: Mapping[str, Any]
) -> Iterator[tuple[str, Any]]:
  """Yields the global variables that some code reads."""
  for x in dis.get_instructions(code):
    if isinstance(x.argval, types.CodeType):
      yield from _variables(x.argval, space)
    elif x.opname in ('LOAD_GLOBAL', 'LOAD_NAME'):
      if x.argval in ('eval', 'exec', 'globals'):
        yield x.argval, uuid.uuid4().hex
      elif x.argval in space:
        yield x.argval, space[x.argval]

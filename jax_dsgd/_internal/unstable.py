"""Imports the experimental and internal modules of JAX. If one goes away, only its users fail."""

import importlib
from typing import Any

import jax

# The versions are those on which the tests have passed.
LACKS = f'needs JAX 0.10.2 to 0.12.2, got {jax.__version__}, which lacks'


class _Missing(str):
  """The name of a module that JAX lacks. In that module's place, it is false and raises on use."""

  def __bool__(self) -> bool:
    return False

  def __getattr__(self, name: str) -> Any:
    error = AttributeError if name.startswith('_') else ImportError
    raise error(f'this feature of jax_dsgd {LACKS} {self}')


def __getattr__(name: str) -> Any:
  """Returns a module of `jax.interpreters` or `jax.experimental`, or else a `_Missing`."""
  if name.startswith('_'):
    raise AttributeError(name)
  is_internal = name in ('ad', 'batching', 'mlir', 'partial_eval')
  path = f'jax.{"interpreters" if is_internal else "experimental"}.{name}'
  path += f'.{name}' if name == 'compilation_cache' else ''
  try:
    return importlib.import_module(path)
  except ImportError:
    return _Missing(path)

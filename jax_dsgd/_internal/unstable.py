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


def _load(name: str) -> Any:
  try:
    return importlib.import_module(f'jax.{name}')
  except ImportError:
    return _Missing(f'jax.{name}')


ad = _load('interpreters.ad')
batching = _load('interpreters.batching')
mlir = _load('interpreters.mlir')
partial_eval = _load('interpreters.partial_eval')
compilation_cache = _load('experimental.compilation_cache.compilation_cache')
mesh_utils = _load('experimental.mesh_utils')
multihost_utils = _load('experimental.multihost_utils')
scheduling_groups = _load('experimental.scheduling_groups')
xla_metadata = _load('experimental.xla_metadata')

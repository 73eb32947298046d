"""The experimental and internal modules of JAX. If one goes away, only its users fail."""

from __future__ import annotations

import importlib
from typing import Any

import jax

# The first and the last version of JAX on which the tests have passed
VERSIONS = ('0.10.2', '0.12.2')


def lack_of(name: str) -> str:
  """Returns the end of a message about a name that this version of JAX lacks."""
  return f'needs JAX {VERSIONS[0]} to {VERSIONS[1]}, got {jax.__version__}, which lacks {name}'


class _Missing:
  """Stands in for a module. It is false, and raises when it is used."""

  def __init__(self, name: str):
    self._name = name

  def __bool__(self) -> bool:
    return False

  def __getattr__(self, name: str) -> Any:
    if name.startswith('_'):
      raise AttributeError(name)
    raise ImportError(f'this feature of jax_dsgd {lack_of(self._name)}')


def module(name: str) -> Any:
  """Imports a module, or returns a stand-in if it is missing."""
  try:
    return importlib.import_module(name)
  except ImportError:
    return _Missing(name)


ad = module('jax.interpreters.ad')
batching = module('jax.interpreters.batching')
mlir = module('jax.interpreters.mlir')
partial_eval = module('jax.interpreters.partial_eval')
compilation_cache = module(
  'jax.experimental.compilation_cache.compilation_cache'
)
mesh_utils = module('jax.experimental.mesh_utils')
multihost_utils = module('jax.experimental.multihost_utils')
scheduling_groups = module('jax.experimental.scheduling_groups')
xla_metadata = module('jax.experimental.xla_metadata')

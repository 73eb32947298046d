"""Makes the earlier path of a renamed module import or run today's module."""

from __future__ import annotations

import importlib
import importlib.abc
import importlib.util
import sys
from importlib.machinery import ModuleSpec
from types import CodeType, ModuleType
from typing import Any

from jax_dsgd._internal.formats import modules


def install(package: str) -> None:
  """Resolves the paths of `modules.RENAMED` below a package, in imports and as attributes."""

  def lookup(name: str) -> ModuleType:
    if modules.renamed(f'{package}.{name}'):
      return importlib.import_module(f'{package}.{name}')
    raise AttributeError(f'module {package!r} has no attribute {name!r}')

  # It goes first, or the files of a renamed package would be loaded a second time.
  sys.meta_path.insert(0, _Finder(package))
  vars(sys.modules[package])['__getattr__'] = lookup


class _Finder(importlib.abc.MetaPathFinder, importlib.abc.Loader):
  """Finds the renamed modules of one package."""

  def __init__(self, package: str):
    self._prefix = f'{package}.'

  def find_spec(
    self, fullname: str, path: Any, target: ModuleType | None = None
  ) -> ModuleSpec | None:
    new = fullname.startswith(self._prefix) and modules.renamed(fullname)
    if not new:
      return None
    try:
      spec = importlib.util.find_spec(new)
    except ModuleNotFoundError as error:
      if not f'{new}.'.startswith(f'{error.name}.'):
        raise
      advice = '; without one, use jax_dsgd.actors' if '.ray_' in new else ''
      raise ImportError(
        f'{fullname} needs a checkout of jax_dsgd on the path{advice}'
      ) from None
    return spec and ModuleSpec(
      fullname, self, origin=spec.origin, loader_state=spec
    )

  def get_code(self, fullname: str) -> CodeType:
    """Returns what `python -m` runs: the code of today's module."""
    old = self.find_spec(fullname, None)
    assert old is not None
    return old.loader_state.loader.get_code(old.loader_state.name)

  def exec_module(self, module: ModuleType) -> None:
    assert module.__spec__ is not None
    new = module.__spec__.loader_state.name
    sys.modules[module.__name__] = importlib.import_module(new)

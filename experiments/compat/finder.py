"""Keeps the import paths and the `python -m` commands of earlier releases in a checkout."""

from __future__ import annotations

import contextlib
import importlib
import importlib.abc
import importlib.util
import sys
from importlib.machinery import ModuleSpec
from types import CodeType, ModuleType
from typing import Any

from jax_dsgd._internal.formats import aliases, configs, deprecation, modules

# Importing one of these defined flags, which programs may read.
_FLAGS = {
  'experiments.loop': 'command',
  'experiments.report': 'command',
  'experiments.servers.run': 'command',
  'experiments.sweep': 'sweep',
  'experiments.timeline': 'command',
  'experiments.train': 'command',
}


def _forward(name: str) -> None:
  """Gives the module of this name the names that it had before they moved."""
  # Imported here, since `install` also runs without JAX.
  from experiments.compat import old_names

  targets = modules.targets_of(name)

  def public_names() -> list[str]:
    modules = map(importlib.import_module, targets)
    return sorted({x for module in modules for x in dir(module) if x[0] != '_'})

  def lookup(attribute: str) -> Any:
    if attribute == '__all__':
      return getattr(first, '__all__', None) or public_names()
    if not attribute.startswith('__'):
      # Later targets are imported only if needed, since they may define flags.
      for module in map(importlib.import_module, targets):
        with contextlib.suppress(AttributeError):
          return getattr(module, attribute)
    raise AttributeError(f'module {name!r} has no attribute {attribute!r}')

  first = importlib.import_module(targets[0])
  if name in _FLAGS:
    importlib.import_module(f'jax_dsgd.trainer.cli.{_FLAGS[name]}')
  vars(sys.modules[name]).update(__getattr__=lookup, __dir__=public_names)
  # The first import of a module such as `models.mlp` would hide its function.
  for member, value in list(vars(first).items()):
    if callable(value) and f'{targets[0]}.{member}' in sys.modules:
      importlib.import_module(f'{name}.{member}')
      delattr(sys.modules[name], member)

  old_names.install(name)
  if name in modules.DEPRECATED:
    deprecation.warn(name, targets[0])
  elif name in configs.FILES:
    deprecation.warn(name, f'configs.{configs.FILES[name][1]}')


def execute(name: str) -> None:
  """Runs the command of `jax-dsgd` that an old module stands for."""
  from jax_dsgd.trainer.cli import launch, main

  command = modules.COMMANDS[name]
  if name in modules.DEPRECATED:
    deprecation.warn(name, f'jax-dsgd {command}')
  if command == 'launch':
    launch.main()  # Here `train` is a module of the user's, and no subcommand.
  else:
    main.execute(command)


def install(package: str) -> None:
  """Makes the old modules of a checkout's `experiments` or `configs` importable.

  These packages call it themselves, so a user's package of the same name is
  never affected.
  """
  aliases.install(package)
  sys.meta_path.append(_Finder(package))


class _Finder(importlib.abc.MetaPathFinder, importlib.abc.Loader):
  """Finds the old modules of a package whose names moved to other modules."""

  def __init__(self, package: str):
    self._prefix = f'{package}.'

  def find_spec(
    self, fullname: str, path: Any, target: ModuleType | None = None
  ) -> ModuleSpec | None:
    if not fullname.startswith(self._prefix):
      return None
    if fullname in modules.EMPTY:
      return ModuleSpec(fullname, None, is_package=True)
    targets = modules.targets_of(fullname)
    spec = importlib.util.find_spec(targets[0]) if targets else None
    if spec is None:
      return None
    is_package = spec.submodule_search_locations is not None
    return ModuleSpec(fullname, self, origin=spec.origin, is_package=is_package)

  def exec_module(self, module: ModuleType) -> None:
    _forward(module.__name__)

  def get_code(self, fullname: str) -> CodeType | None:
    """Returns what `python -m` runs; None if the module was no command."""
    if fullname not in modules.COMMANDS:
      return None
    source = (
      f'"""`python -m {fullname}` is `jax-dsgd {modules.COMMANDS[fullname]}`."""\n'
      f'from experiments.compat import finder; finder.execute({fullname!r})'
    )
    return compile(source, f'<{fullname}>', 'exec')

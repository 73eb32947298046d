"""The import paths of earlier releases, and where their names are now."""

from __future__ import annotations

import contextlib
import importlib
import importlib.abc
import importlib.util
import sys
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

from jax_dsgd.compat import configs, deprecation, experiments

# Like `MOVED`, for the paths that only release 60c01fe had. These warn.
_DEPRECATED = {
  'experiments.launch.actors': ['..compat.ray_actors'],
  'experiments.launch.asynchronous': ['engines.on_ray', 'cli.serve'],
  'experiments.launch.program': ['..compat.ray_program'],
  'experiments.simulate': ['tasks.traces'],
}
# Old module -> the modules of `jax_dsgd.trainer` that have its names. A package
# stands for the modules in it too.
MOVED = {
  **_DEPRECATED,
  'configs.base': ['config.base', 'config.errors', 'config.loading'],
  'experiments.build': ['assembly.build'],
  'experiments.clients': ['cli.clients'],
  'experiments.command': ['cli.command', 'config.errors'],
  'experiments.data': ['data'],
  'experiments.evaluation': ['tasks.evaluation'],
  'experiments.fields': ['assembly.fields'],
  'experiments.launch.aot': ['cli.aot'],
  'experiments.launch.local': ['cli.launch'],
  'experiments.launch.pods': ['aot.pods'],
  'experiments.launch.schedule': ['aot.schedule'],
  'experiments.launch.traffic': ['aot.traffic'],
  'experiments.launch.work': ['aot.work'],
  'experiments.loop': ['engines.spmd'],
  'experiments.metrics': ['results.metrics'],
  'experiments.models': ['models'],
  'experiments.names': ['assembly.names'],
  'experiments.plan': ['cli.plan'],
  'experiments.replay': ['engines.replay'],
  'experiments.report': ['results.report', 'cli.report'],
  'experiments.servers.actors': ['..compat.ray_actors'],
  'experiments.servers.program': ['..compat.ray_program'],
  'experiments.servers.run': ['engines.on_ray', 'cli.serve'],
  'experiments.sweep': ['sweeps', 'cli.sweep'],
  'experiments.task': ['tasks.task'],
  'experiments.timeline': ['results.timeline'],
  'experiments.traces': ['tasks.traces'],
  'experiments.train': ['training', 'cli.train'],
}
# Importing one of these defined flags, which programs may read.
_FLAGS = {
  'experiments.loop': 'command',
  'experiments.report': 'command',
  'experiments.servers.run': 'command',
  'experiments.sweep': 'sweep',
  'experiments.timeline': 'command',
  'experiments.train': 'command',
}


def current_name(name: Any) -> Any:
  """Returns a config's `'module:function'` with today's path; other values as they are.

  >>> current_name('experiments.data.splits:iid')
  'jax_dsgd.trainer.data.splits:iid'
  """
  module, colon, function = str(name).partition(':')
  targets = _targets(module)
  return f'{targets[0]}:{function}' if colon and targets else name


def forward(name: str) -> None:
  """Gives the module of this name the names that it had before they moved."""
  targets = _targets(name)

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

  experiments.install(name)
  if name in _DEPRECATED:
    deprecation.warn(name, targets[0])
  elif name in configs.FILES:
    deprecation.warn(name, f'configs.{configs.FILES[name][1]}')


def install(package: str) -> None:
  """Makes the old modules of a checkout's `experiments` or `configs` importable.

  These packages call it themselves, so a user's package of the same name is
  never affected.
  """
  sys.meta_path.append(_Finder(package))


def _targets(name: str) -> list[str]:
  if name in configs.FILES:
    return [configs.FILES[name][0]]
  if name in MOVED:
    relative = [x if x.startswith('.') else f'.{x}' for x in MOVED[name]]
    return [
      importlib.util.resolve_name(x, 'jax_dsgd.trainer') for x in relative
    ]
  package, _, module = name.rpartition('.')
  return [f'{x}.{module}' for x in _targets(package)] if package else []


class _Finder(importlib.abc.MetaPathFinder, importlib.abc.Loader):
  """Finds the old modules of a package that no longer have a file."""

  def __init__(self, package: str):
    self._prefix = f'{package}.'

  def find_spec(
    self, fullname: str, path: Any, target: ModuleType | None = None
  ) -> ModuleSpec | None:
    if not fullname.startswith(self._prefix):
      return None
    if fullname == 'configs.launch':
      return ModuleSpec(fullname, None, is_package=True)  # An empty package
    targets = _targets(fullname)
    spec = importlib.util.find_spec(targets[0]) if targets else None
    if spec is None:
      return None
    is_package = spec.submodule_search_locations is not None
    return ModuleSpec(fullname, self, is_package=is_package)

  def exec_module(self, module: ModuleType) -> None:
    forward(module.__name__)

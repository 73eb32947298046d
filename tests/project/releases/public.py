"""Finds what docs/upgrading.md calls public, in the checkout that is imported."""

import ast
import contextlib
import importlib
import inspect
import pathlib
import pkgutil
import re

import interface

from jax_dsgd._internal.formats import modules as old_modules

_TRAINER = 'jax_dsgd.trainer'
_PACKAGES = (f'{_TRAINER}.data.', f'{_TRAINER}.models.')
_MODULES = ('config.base', 'results.trackers')
# These pages also name what is deprecated or internal.
_NO_GUIDES = ('architecture.md', 'upgrading.md')
# These would run when they are asked for their flags.
_WITHOUT_FLAGS = {
  'experiments.leaderboard.dion_ablation',
  *(f'experiments.workloads.{x}' for x in ('lengths', 'margins', 'summary')),
}
_PATH = re.compile(r'\b(?:jax_dsgd|experiments)(?:[.:]\w+)+')


def texts():
  """The text and the programs of each guide, notebook and config."""
  root = pathlib.Path()
  pages = *root.glob('docs/*.md'), *root.glob('experiments/*/**/*.md')
  for file in [root / 'README.md', *pages]:
    if file.name not in _NO_GUIDES:
      text = file.read_text()
      yield text, re.findall(r'^```python\n(.*?)^```', text, re.M | re.S)
  for file in [*root.glob('colabs/[0-9]*.py'), *root.glob('configs/*.py')]:
    if file.name != '__init__.py':
      yield file.read_text(), [file.read_text()]


def _paths_in(programs):
  """The dotted paths that the programs of one page import, or reach from an import."""
  nodes = [x for program in programs for x in ast.walk(ast.parse(program))]
  imported = {'dsgd': 'jax_dsgd'}
  for node in nodes:
    if isinstance(node, ast.Import | ast.ImportFrom):
      prefix = f'{node.module}.' if isinstance(node, ast.ImportFrom) else ''
      imported |= {x.asname or x.name: prefix + x.name for x in node.names}
  yield from imported.values()
  for node in nodes:
    if isinstance(node, ast.Attribute):
      first, _, rest = ast.unparse(node).partition('.')
      if first in imported:
        yield f'{imported[first]}.{rest}'


def _member(path):
  """The module and the name of the first part of a path that is no module."""
  module, *parts = re.split('[.:]', path)
  for part in parts:
    with contextlib.suppress(ModuleNotFoundError):
      importlib.import_module(f'{module}.{part}')
    value = getattr(importlib.import_module(module), part, None)
    if not inspect.ismodule(value):
      return None if value is None else (module, part)
    module = f'{module}.{part}'
  return None


def used():
  """The names that a guide, notebook or config uses."""
  paths = set()
  for text, programs in texts():
    paths |= {*_PATH.findall(text), *_paths_in(programs)}
  ours = (x for x in paths if x.startswith(interface.PACKAGES))
  return {x for x in map(_member, ours) if x and not x[1].startswith('_')}


def listed():
  """The names in the library's `__all__` lists, and those of the trainer's public modules."""
  whole = {_TRAINER, *(f'{_TRAINER}.{x}' for x in _MODULES)}
  whole |= {x for old in old_modules.MOVED for x in old_modules.targets_of(old)}
  found = set()
  for module, source in interface.modules('.'):
    if not module.startswith('jax_dsgd'):
      continue
    if module in whole or module.startswith(_PACKAGES):
      found |= {(module, x) for x in interface.defined(source)}
    elif not module.startswith(_TRAINER):
      exported = getattr(pkgutil.resolve_name(module), '__all__', ())
      found |= {(module, x) for x in exported}
  return found


def commands():
  """The commands of `jax-dsgd`, and the modules that a guide or config runs."""
  from jax_dsgd.trainer.cli import main

  named = {x for text, _ in texts() for x in _PATH.findall(text)}
  scripts = [
    module
    for module, source in interface.modules('.')
    if "== '__main__'" in source and module in named - _WITHOUT_FLAGS
  ]
  packages = pathlib.Path().glob('experiments/*/__main__.py')
  scripts += sorted(named & {'.'.join(x.parent.parts) for x in packages})
  return scripts + [f'{_TRAINER} {name}' for name in main.COMMANDS]

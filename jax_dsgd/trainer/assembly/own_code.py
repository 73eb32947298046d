"""Digests of the user's code that a run depends on, without comments, docstrings and layout."""

from __future__ import annotations

import ast
import collections
import contextlib
import hashlib
import importlib.util
import inspect
import pathlib
import sys
import sysconfig
import textwrap
import types
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from jax_dsgd.trainer.assembly import names, values
from jax_dsgd.trainer.config import errors

_LIBRARIES = ('jax_dsgd', 'optax')
_FUNCTIONS = ('loss', 'metrics', 'state_metrics')
_DEFINITIONS = ast.Module | ast.ClassDef | ast.FunctionDef
# By module: its spec, which a reload replaces, and its source when it was first seen
_imported: dict[str, tuple[Any, bytes]] = {}


def of_config(settings: Mapping[str, Any]) -> dict[str, str]:
  """Returns the digests of the functions that a config names; see `of_functions`."""
  objects = names.objects({**settings, 'tracker': None}, 'config')
  named = [x['name'] for _, x in objects] + [*map(settings.get, _FUNCTIONS)]
  return of_functions(x for x in named if x and ':' in x)


def of_functions(functions: Iterable[str]) -> dict[str, str]:
  """Returns a digest of each of the user's modules that some `'module:function'` names need."""
  roots = collections.defaultdict(set)
  for name in functions:
    module, _, function = name.partition(':')
    if module.partition('.')[0] not in _LIBRARIES:
      with contextlib.suppress(
        errors.ConfigError
      ):  # A finished run needs none.
        names.own_function(name, 'config')
        roots[module].add(function)

  # Of a named module, only what its functions use counts. An imported one counts as a whole.
  trees = {x: _used(x, y) for x, y in roots.items() if x in sys.modules}
  pending, whole = [*trees], set()
  packages = {x.partition('.')[0] for x in roots}
  while pending:
    module = pending.pop()
    for found in {*_imports(module, trees[module])} - whole:
      whole.add(found)
      if source := _source(found, packages):
        trees[found] = ast.parse(source)
        pending.append(found)
  digests = {x: _digest(trees[x]) for x in sorted(trees)}
  if used := sorted(roots.get('__main__', ())):
    own = [names.own_function(f'__main__:{x}', 'config') for x in used]
    digests['__main__:values'] = values.digest(own)
  return digests


def changed(record: Mapping[str, Any], settings: Mapping[str, Any]) -> str:
  """Returns a module that has changed since a workdir's record was made; '' if none has."""
  before = record.get('code', {})
  now = of_config(settings) if before else {}
  found = next((x for x in now if before.get(x, now[x]) != now[x]), '')
  return found.partition(':')[0]


def require_reloaded(settings: Mapping[str, Any]) -> None:
  """Raises `errors.ConfigError` if Python would run an earlier version of a module's file."""
  for module in _imported.keys() & of_config(settings):
    spec, source = _imported[module]
    now = pathlib.Path(spec.origin).read_bytes()
    if _digest(ast.parse(source)) != _digest(ast.parse(now)):
      raise errors.ConfigError(
        f'{spec.origin} has changed since Python imported it: call importlib.reload({module})'
      )


def _source(module: str, packages: set[str]) -> bytes:
  """Returns the source of a module of the user's or of these packages, else b''."""
  package = module.partition('.')[0]
  if package in _LIBRARIES or not (top := _spec(package)):
    return b''
  place = top.origin or next(iter(top.submodule_search_locations or ['']))
  installed = sysconfig.get_path('stdlib'), 'site-packages', 'dist-packages'
  if package not in packages and any(x in place for x in installed):
    return b''
  spec = _spec(module)
  if not (spec and str(spec.origin).endswith('.py')):
    return b''
  if _imported.get(module, (None,))[0] is not spec:
    _imported[module] = spec, pathlib.Path(spec.origin).read_bytes()
  return _imported[module][1]


def _spec(module: str) -> Any:
  with contextlib.suppress(ImportError, AttributeError, ValueError):
    return importlib.util.find_spec(module)


def _used(module: str, functions: set[str]) -> ast.Module:
  """Returns a module without the plain functions that some of its functions cannot reach."""
  if module == '__main__':
    return ast.parse('\n'.join(_of_notebook(functions, set())))
  tree = ast.parse(_source(module, {module.partition('.')[0]}))
  used, count = {*functions}, 0
  while True:
    body = [x for x in tree.body if not _is_unused(x, used)]
    if len(body) == count:
      return ast.Module(body, [])
    nodes, count = ast.walk(ast.Module(body, [])), len(body)
    used |= {x.id for x in nodes if isinstance(x, ast.Name)}


def _is_unused(statement: ast.stmt, used: set[str]) -> bool:
  if not isinstance(statement, ast.FunctionDef) or statement.decorator_list:
    return False
  return used.isdisjoint([statement.name, 'globals', 'eval', '__name__'])


def _of_notebook(used: set[str], seen: set[str]) -> Iterator[str]:
  """Yields the code and the constants of the main program that some of its names stand for."""
  space = vars(sys.modules['__main__'])
  for name in sorted(space.keys() & used - seen):
    seen.add(name)
    value = (
      inspect.unwrap(space[name]) if callable(space[name]) else space[name]
    )
    if isinstance(value, types.ModuleType):
      yield f'import {value.__name__}'
    elif isinstance(value, bool | int | float | str):
      yield f'{name} = {value!r}'
    elif getattr(value, '__module__', '') != '__main__':
      if inspect.isfunction(value) or inspect.isclass(value):
        yield f'import {value.__module__}'
    else:
      parts = vars(value).values() if inspect.isclass(value) else [value]
      for part in filter(inspect.isfunction, parts):
        with contextlib.suppress(OSError, SyntaxError):  # It has no source.
          tree = ast.parse(textwrap.dedent(inspect.getsource(part)))
          inner = {x.id for x in ast.walk(tree) if isinstance(x, ast.Name)}
          yield from (ast.unparse(tree), *_of_notebook(inner, seen))


def _imports(module: str, tree: ast.Module) -> Iterator[str]:
  """Yields the names of what a module imports, with their packages."""
  package = getattr(_spec(module), 'parent', '')
  found = [package] * (package != module)
  for node in ast.walk(tree):
    if isinstance(node, ast.Import):
      found += [x.name for x in node.names]
    elif isinstance(node, ast.ImportFrom) and (package or not node.level):
      name = '.' * node.level + (node.module or '')
      name = importlib.util.resolve_name(name, package)
      found += [f'{name}.{x.name}' for x in node.names]
  for parts in (x.split('.') for x in found if x):
    yield from ('.'.join(parts[: i + 1]) for i in range(len(parts)))


def _digest(tree: ast.Module) -> str:
  for node in ast.walk(tree):
    if isinstance(node, _DEFINITIONS) and ast.get_docstring(node) is not None:
      node.body = node.body[1:]
  return hashlib.sha256(ast.unparse(tree).encode()).hexdigest()

"""Describes the public interface of whichever jax_dsgd is imported."""

import argparse
import ast
import dataclasses
import importlib
import inspect
import multiprocessing
import pathlib
import runpy
import sys

from absl import app, flags

PACKAGES = ('jax_dsgd', 'experiments', 'configs')
_SUFFIXES = {'KEYWORD_ONLY': '!', 'VAR_POSITIONAL': '*', 'VAR_KEYWORD': '**'}


def modules(root):
  """The public modules of a checkout, with their source."""
  for package in PACKAGES:
    for file in sorted(pathlib.Path(root, package).rglob('*.py')):
      name = '.'.join(file.relative_to(root).with_suffix('').parts)
      name = name.removesuffix('.__init__')
      if '._' not in name and not name.endswith(
        '_torch'
      ):  # PyTorch is optional
        yield name, file.read_text()


def defined(source):
  """The public names that a module defines or re-exports."""
  names = []
  for node in ast.parse(source).body:
    if isinstance(node, ast.FunctionDef | ast.ClassDef):
      names.append(node.name)
    elif isinstance(node, ast.ImportFrom):
      names += [x.name for x in node.names if x.asname == x.name]
    elif isinstance(node, ast.AnnAssign):
      names.append(node.target.id)
    elif isinstance(node, ast.Assign):
      names += [x.id for x in ast.walk(node.targets[0]) if hasattr(x, 'id')]
      if names[-1] == '__all__':
        names += ast.literal_eval(node.value)
  return sorted({name for name in names if not name.startswith('_')})


def attributes(value):
  """The public methods, properties and fields of one of our classes."""
  names = set()
  for parent in value.__mro__ if inspect.isclass(value) else ():
    if parent.__module__.startswith(PACKAGES):
      names |= vars(parent).keys()
  if dataclasses.is_dataclass(value):  # Its signature has the fields.
    names -= {field.name for field in dataclasses.fields(value)}
  return sorted(name for name in names if not name.startswith('_'))


def signature(value):
  """Parameters as 'name=default', with '!' after keyword-only names; None for other values."""
  if not callable(value) or not getattr(value, '__module__', '').startswith(
    PACKAGES
  ):
    return None
  try:
    parameters = inspect.signature(value).parameters.values()
  except ValueError:  # an exception class
    return None
  return [
    x.name + _SUFFIXES.get(x.kind.name, '') + _default(x) for x in parameters
  ]


def _text(default):
  """Leaves out paths, which depend on where the checkout is."""
  return '...' if isinstance(default, pathlib.Path) else repr(default)


def _default(parameter):
  if parameter.default is parameter.empty:
    return ''
  text = _text(parameter.default)
  return '=...' if '<' in text else f'={text}'


def signatures(names):
  """The signature of each pair of a module and a name, by 'module:name'."""
  found = {}
  for module, name in sorted(names):
    value = getattr(importlib.import_module(module), name)
    found[f'{module}:{name}'] = signature(value)
    for member in attributes(value):
      found[f'{module}:{name}.{member}'] = signature(getattr(value, member))
  return found


class _ParsedError(Exception):
  """Ends a command when it would parse its flags, and holds their defaults."""


def _flag_default(value):
  """The text of a flag's default, which must not depend on the installation."""
  return 'sys.executable' if value == sys.executable else _text(value)


def _flags_of(command):
  def stop_absl(*args, **kwargs):
    own = [
      flag
      for owner, members in flags.FLAGS.flags_by_module_dict().items()
      for flag in members
      if owner == sys.argv[0] or owner.startswith(PACKAGES)
    ]
    raise _ParsedError({flag.name: _flag_default(flag.default) for flag in own})

  def stop_argparse(parser, *args):
    assert not (args and args[0]), f'{command} has run before parsing its flags'
    own = [x for x in parser._actions if x.option_strings and x.dest != 'help']
    raise _ParsedError({x.dest: _flag_default(x.default) for x in own})

  app.run = stop_absl
  argparse.ArgumentParser.parse_args = stop_argparse
  argparse.ArgumentParser.parse_known_args = stop_argparse
  sys.argv = command.split()
  try:
    runpy.run_module(sys.argv[0], run_name='__main__', alter_sys=True)
  except _ParsedError as parsed:
    return parsed.args[0]
  raise AssertionError(f'{command} is no command')


def commands(modules):
  """The flags of each `python -m MODULE [COMMAND]` with their defaults, from a process each."""
  context = multiprocessing.get_context('forkserver')
  context.set_forkserver_preload(['jax_dsgd', 'flax.nnx', 'matplotlib.figure'])
  with context.Pool(1, maxtasksperchild=1) as pool:
    return dict(zip(modules, pool.map(_flags_of, modules, 1), strict=True))


def fields(settings, prefix=''):
  """The dotted fields of a config."""
  for key, value in settings.items():
    if isinstance(value, dict):
      yield from fields(value, f'{prefix}{key}.')
    else:
      yield prefix + key

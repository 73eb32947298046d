"""Every name, signature, command, flag and config field of a release still exists."""

import collections
import importlib
import json
import pathlib
import pkgutil

import pytest

from tests.project.releases import interface

FILES = sorted(pathlib.Path(__file__).parent.glob('*/interface.jsonl'))


@pytest.fixture(scope='module', params=FILES, ids=lambda file: file.parent.name)
def released(request):
  sections = collections.defaultdict(dict)
  for kind, name, value in map(
    json.loads, request.param.read_text().splitlines()
  ):
    sections[kind][name] = value
  return dict(sections)


def accepts(new, old):
  """Whether every call of the old signature means the same to the new one."""

  def defaults(signature):
    return {x.split('=')[0].rstrip('!'): x.partition('=')[2] for x in signature}

  def positional(signature):
    names = (x.split('=')[0] for x in signature)
    return [name for name in names if not name.endswith(('!', '**'))]

  before, now = defaults(old), defaults(new)
  return (
    positional(new)[: len(positional(old))] == positional(old)
    and all(x in now and before[x] in ('', now[x]) for x in before)
    and all(now[x] or x.endswith('*') for x in now.keys() - before.keys())
  )


@pytest.mark.parametrize(
  ('new', 'expected'),
  [
    ('a=0 b=1 c d=2 rest**', True),
    ('a b=1 c! d!', False),
    ('a b=2 c!', False),
    ('a b!=1 c!', False),
    ('a d=0 b=1 c!', False),
    ('a b=1', False),
  ],
)
def test_which_signatures_are_compatible(new, expected):
  assert accepts(new.split(), ['a', 'b=1', 'c!']) == expected


def test_names_and_signatures(released):
  broken = {}
  for name, old in released['names'].items():
    try:
      new = interface.signature(pkgutil.resolve_name(name))
    except (AttributeError, ImportError) as error:
      broken[name] = error
      continue
    if old is not None and (new is None or not accepts(new, old)):
      broken[name] = new
  assert not broken


def test_commands_and_flags(released):
  found = interface.commands(list(released['commands']))
  for command, flags in released['commands'].items():
    assert flags.items() <= found[command].items(), command


def test_config_fields_and_variants(released):
  defaults = importlib.import_module('configs.base').get_base().to_dict()
  assert defaults | released['defaults'] == defaults
  for choice, fields in released['configs'].items():
    module, variant = choice.split(':')
    config = importlib.import_module(module).get_config(variant)
    assert set(fields) <= set(interface.fields(config.to_dict())), choice

"""docs/systems.md lists 42 systems, whose functions and commands exist."""

import functools
import importlib.util
import pathlib
import re

import pytest

import jax_dsgd
from jax_dsgd.trainer.config import loading

ROOT = pathlib.Path(__file__).parents[2]
PAGE = (ROOT / 'docs' / 'systems.md').read_text()
ROWS = re.findall(r'^\| (.+) \| .+ \| (yes|partly|no) \| (.+) \|$', PAGE, re.M)
ENTRIES = re.findall(
  r'^\*\*([^*]+)\*\* \(\[arXiv ([\d.]+)\]\(https://arxiv.org/abs/\2\)\)'
  r'(?:.+\n)+\n\* Call: (.+)\n\* Run: (.+)$',
  PAGE,
  re.M,
)
PLACES = {'real workers', 'emulated', 'simulated', 'compiled', 'predicted'}


def quoted(text):
  return re.findall(r'`([^`]+)`', text)


def resolve(name):
  return functools.reduce(getattr, name.split('.'), jax_dsgd)


def test_each_system_has_one_row_and_one_entry():
  assert [row[0] for row in ROWS] == [entry[0] for entry in ENTRIES]
  assert len(ENTRIES) == len({entry[1] for entry in ENTRIES}) == 42
  assert {row[2] for row in ROWS} <= PLACES


@pytest.mark.parametrize('entry', ENTRIES, ids=lambda entry: entry[0])
def test_what_to_call_exists_and_cites_the_paper(entry):
  _, arxiv, calls, _ = entry
  assert quoted(calls)
  for name in quoted(calls):
    assert f'arXiv {arxiv}' in ' '.join(resolve(name).__doc__.split())


def test_the_baselines_exist():
  """A name without a package is in that of the name before it."""
  names = quoted(PAGE.split('## Baselines')[1])
  assert len(names) > 30
  package = ''
  for name in names:
    package = name.rpartition('.')[0] or package
    assert callable(resolve(f'{package}.{name.rpartition(".")[2]}'))


@pytest.mark.parametrize('entry', ENTRIES, ids=lambda entry: entry[0])
def test_the_command_names_what_exists(entry):
  assert quoted(entry[3])
  for command in quoted(entry[3]):
    configs = re.findall(r'--config=(\S+)', command)
    modules = re.findall(r' (experiments\.\S+)', command)
    tests = re.findall(r'^pytest (\S+)(?: -k (\w+))?$', command)
    assert configs or modules or tests
    for choice in configs:
      name, variant = loading.split(choice)
      module = loading.load(name)
      loading.read(module, variant)
      assert 'jax-dsgd sweep' not in command or hasattr(module, 'sweep')
    for module in modules:
      source = pathlib.Path(importlib.util.find_spec(module).origin).read_text()
      for part in re.findall(r'--part=(\w+)', command):
        assert f'def {part}(' in source
    for file, word in tests:
      assert re.search(rf'def test_\w*{word}', (ROOT / file).read_text())

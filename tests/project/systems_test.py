"""The functions and commands that experiments/papers/systems.md names exist."""

import functools
import importlib.util
import json
import pathlib
import re

import pytest

import jax_dsgd
from experiments import records
from jax_dsgd.trainer.config import loading

ROOT = pathlib.Path(__file__).parents[2]
PAGE = (ROOT / 'experiments' / 'papers' / 'systems.md').read_text()
ENTRIES = re.findall(
  r'^\*\*([^*]+)\*\* \(\[arXiv ([\d.]+)\]\(https://arxiv.org/abs/\2\)\)\. Verdict: .+\n\n'
  r'\* Paper: (?:.+\n)+?\* Ours: (?:.+\n)+?\* Call: (.+)\n\* Run: (.+)$',
  PAGE,
  re.M,
)
VERDICTS = re.findall(r'Verdict: \*\*(.+)\*\*, (.+)\.$', PAGE, re.M)
PLACES = {'real workers', 'emulated', 'simulated', 'compiled'}


def quoted(text):
  return re.findall(r'`([^`]+)`', text)


def resolve(name):
  return functools.reduce(getattr, name.split('.'), jax_dsgd)


def test_each_system_stands_once_and_has_a_verdict():
  assert len(VERDICTS) == len(ENTRIES) == len({x[1] for x in ENTRIES}) > 0
  assert {place for _, place in VERDICTS} <= PLACES
  defined = set(re.findall(r'^\| (.+?) \|', PAGE, re.M))
  assert {verdict for verdict, _ in VERDICTS} <= defined


@pytest.mark.parametrize('entry', ENTRIES, ids=lambda entry: entry[0])
def test_what_to_call_exists_and_cites_the_paper(entry):
  _, arxiv, calls, _ = entry
  assert quoted(calls)
  for name in quoted(calls):
    assert f'arXiv {arxiv}' in ' '.join(resolve(name).__doc__.split())


def test_the_table_of_authors_code_is_that_of_the_stored_results():
  sources = json.loads((ROOT / 'tests/algorithms/authors.json').read_text())
  rows = re.findall(
    r'^\| (.+) \| \[(\S+)@(\w{7})\]\(https://github.com/\2/tree/\3\) \| (.+) \| (\S+) \|$',
    PAGE,
    re.M,
  )
  assert [(*row[:-1], float(row[-1])) for row in rows] == [
    (x['system'], x['repository'], x['commit'][:7], x['ran'], x['difference'])
    for x in sources
  ]


def test_the_baselines_exist():
  """A name without a package is in that of the name before it."""
  names = quoted(PAGE.split('## Baselines')[1])
  assert names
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
    assert configs or modules
    for choice in configs:
      name, variant = loading.split(choice)
      module = loading.load(name)
      loading.read(module, variant)
      assert 'jax-dsgd sweep' not in command or hasattr(module, 'sweep')
    for module in modules:
      source = pathlib.Path(importlib.util.find_spec(module).origin).read_text()
      for part in re.findall(r'--part=(\w+)', command):
        assert f'def {part}(' in source
    if 'experiments.papers' in modules:
      record = records.read(f'paper_{command.split()[3]}')
      assert record.command == f'{command} --record'

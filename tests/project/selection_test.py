"""The tiers and the order of tests, on a small project with the two plugins."""

import configparser
import os
import pathlib
import re
import shutil
import subprocess
import sys
from unittest import mock

import pytest

from jax_dsgd import algorithms
from jax_dsgd.trainer.config import base
from tests import durations, selection

ROOT = pathlib.Path(__file__).parents[2]
FILES = {
  'conftest.py': "pytest_plugins = ['tests.selection', 'tests.durations']",
  'docs/index.md': '',
  'tests/durations.txt': '9 slow tests/runs_test.py\n',
  'tests/laws/catalog_test.py': """
import pytest
from jax_dsgd import algorithms
@pytest.mark.sampled
@pytest.mark.pairs
@pytest.mark.parametrize('name', algorithms.__all__)
def test_law(name): ...
@pytest.mark.sampled
@pytest.mark.parametrize('name', ['adamw', 'sign_momentum', 'error_feedback'])
def test_five(name): ...
""",
  'tests/runtime/audit_test.py': """
import pytest
@pytest.mark.sampled
@pytest.mark.parametrize('name', 'ab')
def test_audit(name): ...
""",
  'tests/runs_test.py': """
import pytest
def test_quick(): ...
@pytest.mark.slow
def test_slow(): ...
""",
  'tests/planning/plans_test.py': 'def test_first(): ...\ndef test_second(): ...',
}


def write(root, files):
  for path, text in files.items():
    (root / path).parent.mkdir(parents=True, exist_ok=True)
    (root / path).write_text(text)


@pytest.fixture
def project(tmp_path):
  root = tmp_path / 'project'
  write(root, FILES)
  shutil.copy(ROOT / 'pyproject.toml', root)
  for module in (selection, durations):
    shutil.copy(module.__file__, root / 'tests')
  return root


def run(root, *args):
  """Returns the cases that pass, in order."""
  output = subprocess.check_output(
    [sys.executable, '-m', 'pytest', '-p', 'xdist.plugin', '-rp', *args],
    cwd=root,
    env=os.environ
    | {'PYTEST_DISABLE_PLUGIN_AUTOLOAD': '1', 'PYTEST_ADDOPTS': ''},
    text=True,
  )
  return re.findall(r'^PASSED \S+::test_(\S+)', output, re.MULTILINE)


def test_the_first_tier_has_the_representatives_of_its_list(project):
  assert run(project, '-m', 'quick') == ['audit[a]']


@pytest.mark.slow
def test_the_second_tier_has_representatives_the_five_methods_and_its_list(
  project,
):
  assert set(run(project, '-m', 'ci and not quick')) == {
    'quick',
    'first',
    'five[error_feedback]',
    'law[choco_sgd]',
    'five[sign_momentum]',
    'audit[b]',
  }


@pytest.mark.slow
def test_slow_cases_take_turns_at_the_methods_and_one_target_has_all(project):
  stable = 'a_method_is_stable_and_comes_to_rest'
  functions = [stable, *map(str, range(20))]
  head = f"""import pytest
pytestmark = [pytest.mark.slow, pytest.mark.parametrize('name', {base.CALLS}),
  pytest.mark.parametrize('x', 'ab')]
"""
  file = 'tests/laws/stability_test.py'
  write(
    project,
    {file: head + ''.join(f'def test_{x}(name, x): ...\n' for x in functions)},
  )
  cases = [re.split(r'\W', x)[:3] for x in run(project, file, '-m', 'ci')]
  assert [x[0] for x in cases] == [stable] * 5 + functions
  for some in (cases[:6], cases[6:]):
    assert set(base.CALLS) <= set(sum(some, []))
  assert len(run(project, file, '-m', 'methods')) == 12 * len(functions)


@pytest.mark.slow
def test_the_shards_hold_every_case_once(project):
  shards = [run(project, f'--shard={i}/5') for i in range(1, 6)]
  assert [] in shards  # Four files leave one empty, which is no failure.
  assert sorted(sum(shards, [])) == sorted(run(project))


@pytest.mark.slow
def test_a_law_meets_every_family_and_a_chosen_member(project):
  def members(*args):
    return {x[4:-1] for x in run(project, '-k', 'test_law', *args)}

  def families(names):
    return {getattr(algorithms, x).__module__ for x in names}

  paired = members()
  assert families(paired) == families(algorithms.__all__)
  assert len(paired) < len(algorithms.__all__) / 2
  other = min(set(algorithms.__all__) - paired)
  assert members(f'--member={other}') == paired | {other}


@pytest.mark.slow
def test_xdist_starts_the_stored_long_file_first(project):
  assert run(project, '-n1', '--dist=loadfile')[:2] == ['quick', 'slow']


def test_the_lists_name_tests_that_exist():
  assert selection.FRONT_PAGES
  for entry in (
    *selection.FIRST,
    *selection.QUICK,
    *selection.SETTLED,
    *selection.USERS,
    *selection.FRONT_DOOR,
    *selection.EACH_METHOD,
    *selection.CI,
    *selection.NEWEST,
  ):
    path, _, test = entry.partition('[')[0].partition('::')
    assert (ROOT / path).exists(), entry
    assert not test or f'def {test}(' in (ROOT / path).read_text(), entry
  makefile = (ROOT / 'Makefile').read_text()
  for entry in selection.NEWEST:
    path = entry.partition('::')[0]
    assert path.startswith('tests/gpu/') or path in makefile, entry


def test_ci_pins_the_newest_jax_that_the_trainer_allows():
  setup = configparser.ConfigParser()
  setup.read(ROOT / 'setup.cfg')
  pins = (ROOT / 'constraints' / 'py313.txt').read_text()
  line, patch = re.search(r'^jax==(\d+\.\d+)\.(\d+)', pins, re.M).groups()
  for extra in ('experiments', 'colab'):
    allowed = setup['options.extras_require'][extra].split()
    assert f'jax<{line}.{int(patch) + 1}' in allowed


def test_the_printed_table_gives_the_stored_order(tmp_path, monkeypatch):
  table = durations.Table()
  reports = (
    ('a', 16, 'quick'),
    ('b', 4, 'quick'),
    ('b', 30, 'slow'),
    ('c', 2, 'slow'),
  )
  for name, seconds, tier in reports:
    report = mock.Mock(
      nodeid=f'{name}.py::test', duration=seconds, when='setup', tier=tier
    )
    table.pytest_runtest_logreport(report)
  terminal = mock.Mock()
  table.pytest_terminal_summary(terminal)
  lines = [call.args[0] for call in terminal.line.call_args_list]
  assert lines[1].split() == ['4.0', 's', '30.0', 's', '2', 'b.py']
  assert lines[-1].split() == ['20.0', 's', '32.0', 's', '4', 'total']

  # No row of an earlier run remains.
  write(
    tmp_path,
    {'log': '\n'.join(lines), 'a.py': '', 'b.py': '', 'c.py': ''},
  )
  stored = tmp_path / 'durations.txt'
  stored.write_text('50 slow b.py\n20 slow a.py\n19 slow gone.py\n')
  monkeypatch.setattr(durations, 'ROOT', tmp_path)
  monkeypatch.setattr(durations, 'STORED', stored)
  durations.main(tmp_path / 'log')
  assert stored.read_text() == '30 slow b.py\n16 quick a.py\n'
  with pytest.raises(SystemExit, match='no table'):
    durations.main(tmp_path / 'a.py')

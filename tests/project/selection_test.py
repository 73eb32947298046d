"""The choice and the order of tests, on a small project with the two plugins."""

import os
import pathlib
import re
import shutil
import subprocess
import sys
from unittest import mock

import pytest

from tests import durations, selection
from tests.selection import SHARES, SLOW_SHARES, Change, Group

ROOT = pathlib.Path(__file__).parents[2]
LAWS = 'tests/laws/methods_test.py'
METHODS = {Group(LAWS, f'method_{i}-mesh', SHARES): 1 for i in range(100)}
SLOW = {
  Group(f'tests/trainer/{i}_test.py', '', SLOW_SHARES): 5 for i in range(30)
}

FILES = {
  'conftest.py': "pytest_plugins = ['tests.selection', 'tests.durations']",
  'jax_dsgd/methods.py': 'def method_3(): ...\ndef _helper(): ...\nclass State: ...',
  LAWS: """
import pytest
every = pytest.mark.parametrize('name', [f'method_{i}' for i in range(64)])
@pytest.mark.sampled('cached')
@every
def test_first(name): ...
@pytest.mark.sampled('cached')
@every
def test_second(name): ...
@pytest.mark.slow
def test_slow_law(): ...
""",
  'tests/runs_test.py': """
import pytest
def test_quick(): ...
@pytest.mark.slow
def test_slow(): ...
@pytest.mark.slow
@pytest.mark.every_commit
def test_always(): ...
""",
}


def write(root, files):
  for path, text in files.items():
    (root / path).parent.mkdir(parents=True, exist_ok=True)
    (root / path).write_text(text)


def git(root, *args):
  identity = ['-c', 'user.name=test', '-c', 'user.email=test@example.org']
  subprocess.run(['git', *identity, *args], cwd=root, check=True)


def commit(root, files):
  write(root, files)
  git(root, 'add', '.')
  git(root, 'commit', '-q', '--allow-empty', '-m', 'Change')


@pytest.fixture
def project(tmp_path):
  root = tmp_path / 'project'
  write(root, FILES | {'tests/durations.txt': '9 slow tests/runs_test.py\n'})
  shutil.copy(ROOT / 'pyproject.toml', root)
  for module in (selection, durations):
    shutil.copy(module.__file__, root / 'tests')
  return root


@pytest.fixture
def repository(project, monkeypatch):
  if not shutil.which('git'):
    pytest.skip('git is missing')
  for name in [x for x in os.environ if x.startswith('GIT_')]:
    monkeypatch.delenv(name)
  monkeypatch.setenv('GIT_CONFIG_GLOBAL', os.devnull)
  git(project, 'init', '-q')
  commit(project, {})
  return project


def run(root, *args):
  """Returns the cases that pass, in order, and the output."""
  output = subprocess.check_output(
    [sys.executable, '-m', 'pytest', '-p', 'xdist.plugin', '-rp', *args],
    cwd=root,
    env=os.environ
    | {'PYTEST_DISABLE_PLUGIN_AUTOLOAD': '1', 'PYTEST_ADDOPTS': ''},
    text=True,
  )
  return re.findall(r'^PASSED \S+::test_(\S+)', output, re.MULTILINE), output


def members(cases, law):
  return {x.removeprefix(law) for x in cases if x.startswith(f'{law}[')}


def added(groups, changes, limit, share=0):
  """Returns the groups that changes add to a share."""
  chosen, _ = selection.choose(groups, share, changes, limit)
  return chosen - selection.choose(groups, share, [], limit)[0]


@pytest.mark.parametrize('first', [0, 14])
@pytest.mark.parametrize(
  ('groups', 'period'), [(METHODS, SHARES), (SLOW, SLOW_SHARES)]
)
def test_consecutive_commits_run_each_group_once(groups, period, first):
  shares = [(first + i) % SHARES for i in range(period)]
  chosen = [
    x for share in shares for x in selection.choose(groups, share, [], 0)[0]
  ]
  assert sorted(chosen) == sorted(groups)


@pytest.mark.parametrize(
  ('change', 'path', 'id_', 'is_source'),
  [
    (Change('jax_dsgd/a.py', 1, ['top_k']), LAWS, 'top_k(k=3)-ring', True),
    (Change('jax_dsgd/a.py', 1, ['top_k']), LAWS, 'block_top_k(k=3)', False),
    (Change('jax_dsgd/a.py', 1, []), 'jax_dsgd/a.py', '', True),
    (Change('jax_dsgd/b/_a.py', 1, []), 'tests/b/a_test.py', '', True),
    (Change('jax_dsgd/b/_a.py', 1, []), 'tests/c/a_test.py', '', False),
    (Change(LAWS, 1, []), LAWS, 'ring', True),
    (
      Change('experiments/a.py', 1, []),
      'tests/experiments/b_test.py',
      '',
      True,
    ),
    (Change('jax_dsgd/a.py', 1, []), 'tests/experiments/b_test.py', '', False),
  ],
)
def test_a_case_runs_on_every_commit_after_its_source_changed(
  change, path, id_, is_source
):
  seconds = {Group(path, id_, SHARES): 1}
  runs = [
    len(selection.choose(seconds, x, [change], 1)[0]) for x in range(SHARES)
  ]
  assert sum(runs) == (SHARES if is_source else 1)


def test_a_shared_file_adds_no_more_than_the_limit_and_not_always_the_same():
  changes = [Change(LAWS, 1, [])]
  first, second = (added(METHODS, changes, 10, share) for share in (0, 1))
  assert len(first) == len(second) == 10 and len(first & second) < 5
  chosen, omitted = selection.choose(METHODS, 0, changes, 10)
  assert omitted == METHODS.keys() - chosen


def test_new_changes_and_files_with_few_cases_come_first():
  one, other, *_ = sorted(
    METHODS.keys() - selection.choose(METHODS, 0, [], 0)[0]
  )
  changes = [
    Change('jax_dsgd/old.py', 2, [other.id.removesuffix('-mesh')]),
    Change('jax_dsgd/shared.py', 1, ['mesh']),
    Change('jax_dsgd/new.py', 1, [one.id.removesuffix('-mesh')]),
  ]
  assert added(METHODS, changes, 1) == {one}


def test_the_next_commit_has_the_next_share(repository):
  before = selection.share_of_commit(repository)
  write(repository, {'jax_dsgd/uncommitted.py': ''})
  assert selection.share_of_commit(repository) == before
  commit(repository, {})
  assert selection.share_of_commit(repository) == (before + 1) % SHARES


def test_changes_are_those_of_recent_commits_and_of_the_work_tree(
  repository, monkeypatch
):
  monkeypatch.setattr(selection, 'RECENT_COMMITS', 3)
  commit(repository, {'colabs/4_gossip.py': '', 'gone.py': '', 'a.md': ''})
  commit(repository, {})
  commit(
    repository, {'jax_dsgd/methods.py': FILES['jax_dsgd/methods.py'] + '\n'}
  )
  (repository / 'gone.py').unlink()
  write(repository, {'configs/new.py': '', 'a.md': 'edited'})
  assert sorted(selection.recent_changes(repository)) == [
    Change('a.md', 0, ['a']),
    Change('colabs/4_gossip.py', 3, ['4_gossip']),
    Change('configs/new.py', 0, ['new']),
    Change('jax_dsgd/methods.py', 1, ['method_3', 'State']),
  ]


@pytest.mark.parametrize('lacks', ['repository', 'program', 'history'])
def test_without_a_history_the_source_chooses_the_share(
  lacks, repository, monkeypatch
):
  root = repository
  if lacks == 'repository':
    shutil.rmtree(root / '.git')
  elif lacks == 'program':
    monkeypatch.setenv('PATH', '')
  else:
    commit(repository, {})
    root = repository.with_name('shallow')
    git(repository, 'clone', '-q', '--depth=1', repository.as_uri(), root)
  assert bool(selection.recent_changes(root)) == (lacks == 'history')

  def share(version):
    write(root, {'jax_dsgd/version.py': str(version)})
    return selection.share_of_commit(root)

  assert share(0) == share(0)
  assert len({share(version) for version in range(10)}) > 3


def test_a_share_holds_the_quick_tests_and_every_law(project):
  quick, _ = run(project, '-m', 'not slow')
  assert len(quick) == 1 + 2 * 64 // selection.QUICK_ONE_IN and 'quick' in quick

  slow = {Group('tests/runs_test.py', '', SLOW_SHARES): 1}
  for share in range(SLOW_SHARES):
    cases, output = run(project, f'--share={share}')
    assert {*quick, 'slow_law', 'always'} <= set(cases)
    assert ('slow' in cases) == bool(selection.choose(slow, share, [], 0)[0])
    assert members(cases, 'first') == members(cases, 'second')
    assert 2 < len(members(cases, 'first')) < 20
    assert f'--share={share} omits {132 - len(cases)} cases' in output


def test_xdist_runs_the_same_cases_and_prints_their_seconds(repository):
  args = '--share=commit', '--changed-seconds=20'
  alone, _ = run(repository, *args)
  cases, output = run(repository, *args, '-n2', '--dist=loadfile')
  assert sorted(cases) == sorted(alone) and len(cases) < 132
  assert f'omits {132 - len(cases)} cases' in output
  assert re.search(rf' s +{len(cases)}  total\n', output)


def test_xdist_starts_the_stored_long_file_first(project):
  cases, _ = run(project, '-n1', '--dist=loadfile')
  assert cases[:3] == ['quick', 'slow', 'always'] and len(cases) == 132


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

  # A long file that a share has omitted keeps its place.
  write(
    tmp_path,
    {'log': '\n'.join(lines), 'a.py': '', 'b.py': '', 'c.py': ''},
  )
  stored = tmp_path / 'durations.txt'
  stored.write_text('50 slow b.py\n20 slow a.py\n19 slow gone.py\n')
  monkeypatch.setattr(durations, 'ROOT', tmp_path)
  monkeypatch.setattr(durations, 'STORED', stored)
  durations.main(tmp_path / 'log')
  assert stored.read_text() == '30 slow b.py\n20 slow a.py\n16 quick a.py\n'
  with pytest.raises(SystemExit, match='no table'):
    durations.main(tmp_path / 'a.py')

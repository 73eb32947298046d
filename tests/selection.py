"""Chooses the cases that `make test` and CI run. A pytest plugin.

| Cases | `make test` | With `--share`, as in CI |
|---|---|---|
| unmarked | all | all |
| of `sampled` tests, and doctests | a fixed one in 32 | these, and one share in 15 |
| `rotated` | none | one share in 15 |
| `slow` | none | one share in 3, by file |
| `slow` laws, and `slow` with `every_commit` | none | all |

`--share` adds the cases whose source changed, up to `--changed-seconds`.
"""

from __future__ import annotations

import collections
import hashlib
import math
import pathlib
import re
import subprocess
from collections.abc import Sequence
from typing import NamedTuple

import pytest

QUICK_ONE_IN = 32
SHARES = 15
SLOW_SHARES = 3  # divides SHARES; 1 runs every slow test on every commit
RECENT_COMMITS = 50
# Estimates for the limit on changed cases. A marker may give its own `seconds`.
CASE_SECONDS = 1
SLOW_SECONDS = 5

_LAWS = re.compile(r'^tests/laws/|laws?_test\.py$')


class Change(NamedTuple):
  """A file that changed recently."""

  path: str  # relative to the root
  age: int  # 0 if not committed, 1 for the last commit, and so on
  members: Sequence[str]  # the names by which ids of cases refer to it


class Group(NamedTuple):
  """Cases that run in the same commits, since they may share cached results."""

  path: str
  id: str  # of the parameters; '' for a file's doctests or slow tests
  period: int  # in commits


def _digest(text: str) -> int:
  return int(hashlib.sha1(text.encode()).hexdigest(), 16)


def _git(root: pathlib.Path, *args: str) -> str:
  """Returns the output of git, or '' without git or a repository at `root`."""
  if not (root / '.git').exists():
    return ''
  command = ['git', '--no-optional-locks', *args]
  try:
    return subprocess.check_output(
      command, cwd=root, text=True, stderr=subprocess.DEVNULL
    )
  except (OSError, subprocess.CalledProcessError):
    return ''


def share_of_commit(root: pathlib.Path) -> int:
  """Returns the share of this checkout. The next commit has the next share."""
  if _git(root, 'rev-parse', '--is-shallow-repository').strip() == 'false':
    if count := _git(root, 'rev-list', '--count', 'HEAD'):
      return int(count) % SHARES
  # Without a whole history, the source stands for the commit.
  files = sorted([*root.glob('jax_dsgd/**/*.py'), *root.glob('tests/**/*.py')])
  return _digest(''.join(x.read_text('utf-8') for x in files)) % SHARES


def _members(root: pathlib.Path, path: str) -> list[str]:
  """Returns the public names of a library module, or the stem of another file."""
  if path.startswith('jax_dsgd/') and path.endswith('.py'):
    source = (root / path).read_text('utf-8')
    return re.findall(r'^(?:def|class) ([A-Za-z]\w*)', source, re.MULTILINE)
  return [pathlib.PurePath(path).stem]


def recent_changes(root: pathlib.Path) -> list[Change]:
  """Returns the files that changed in the work tree or in recent commits."""
  uncommitted = _git(root, 'diff', '--name-only', 'HEAD')
  uncommitted += _git(root, 'ls-files', '--others', '--exclude-standard')
  log = _git(
    root, 'log', f'-{RECENT_COMMITS}', '--name-only', '--format=tformat:%x00'
  )
  ages = {}
  for age, paths in enumerate((uncommitted + log).split('\0')):
    for path in paths.splitlines():
      ages.setdefault(path, age)
  return [
    Change(path, age, _members(root, path))
    for path, age in ages.items()
    if (root / path).is_file()
  ]


def _test_file(path: str) -> str:
  """Returns the test file that is named after a source file."""
  path = path.removeprefix('jax_dsgd/').removeprefix('_internal/')
  source = pathlib.PurePosixPath(path)
  return f'tests/{source.with_name(source.stem.lstrip("_"))}_test.py'


def _affected(change: Change, words: dict[Group, set[str]]) -> list[Group]:
  """Returns the groups that a file holds, or whose subject it defines."""
  paths = (change.path, _test_file(change.path))
  if change.path.startswith('experiments/'):
    paths += ('tests/experiments/',)
  members = set(change.members)
  return [x for x in words if x.path.startswith(paths) or words[x] & members]


def choose(
  seconds: dict[Group, float],
  share: int,
  changes: Sequence[Change],
  changed_seconds: float,
) -> tuple[set[Group], set[Group]]:
  """Returns the groups to run, and the changed ones that exceed the limit."""
  chosen = {
    x for x in seconds if (_digest(x.path + x.id) - share) % x.period == 0
  }

  # Each share has its own order, so the limit does not always omit the same.
  others = sorted(seconds.keys() - chosen, key=lambda x: _digest(f'{share}{x}'))
  words = {x: set(re.findall(r'\w+', x.id)) for x in others}

  # The newest change comes first. Within a commit, a file with few cases comes
  # before one that many share.
  affected = [(change.age, _affected(change, words)) for change in changes]
  affected.sort(key=lambda pair: (pair[0], len(pair[1])))
  changed = dict.fromkeys(x for _, groups in affected for x in groups)
  for group in changed:
    if seconds[group] <= changed_seconds:
      changed_seconds -= seconds[group]
      chosen.add(group)
  return chosen, changed.keys() - chosen


def _rotation(item: pytest.Item) -> tuple[Group, float] | None:
  """Returns the group and estimated seconds of a case, or None if it always runs."""
  path = item.nodeid.split('::')[0]
  if marker := item.get_closest_marker('rotated'):
    id_ = item.callspec.id if hasattr(item, 'callspec') else ''
    return Group(path, id_, SHARES), marker.kwargs.get('seconds', CASE_SECONDS)
  always = item.get_closest_marker('every_commit') or _LAWS.search(path)
  if item.get_closest_marker('slow') and not always:
    return Group(path, '', SLOW_SHARES), SLOW_SECONDS
  return None


def _mark(items: list[pytest.Item]) -> None:
  """Marks most cases of each `sampled` test, and most doctests, `rotated` and `slow`.

  Each test keeps other cases. Tests that share a cached result pass the
  same argument to the marker, and so keep the same cases.
  """
  tests = collections.defaultdict(list)
  for item in items:
    if isinstance(item, pytest.DoctestItem):
      tests['doctests'].append((item.name, item, {}))
    elif marker := item.get_closest_marker('sampled'):
      key = f'{marker.args or item.originalname}{item.callspec.id}'
      tests[item.function].append((key, item, marker.kwargs))
  for cases in tests.values():
    cases.sort(key=lambda case: _digest(case[0]))
    for _, item, options in cases[math.ceil(len(cases) / QUICK_ONE_IN) :]:
      item.add_marker(pytest.mark.rotated(**options))
  for item in items:
    if item.get_closest_marker('rotated'):
      item.add_marker('slow')


class _Share:
  """Deselects the cases that belong to other commits and did not change."""

  def __init__(self, share: int, changes: Sequence[Change]):
    self.share = share
    self.changes = changes
    self.summary = ''

  @pytest.hookimpl(trylast=True)  # After `-m` and `-k` select
  def pytest_collection_modifyitems(self, config, items):
    groups = {}
    seconds = collections.Counter()
    for item in items:
      if rotation := _rotation(item):
        group, estimate = rotation
        groups[item] = group
        seconds[group] += estimate
    limit = config.getoption('changed_seconds')
    chosen, over_limit = choose(seconds, self.share, self.changes, limit)

    omitted = {item for item, group in groups.items() if group not in chosen}
    config.hook.pytest_deselected(items=[x for x in items if x in omitted])
    items[:] = [x for x in items if x not in omitted]
    changed = sum(group in over_limit for group in groups.values())
    self.summary = (
      f'--share={self.share} omits {len(omitted)} cases, of which {changed} '
      'changed. `make test-all` runs all.'
    )
    if hasattr(config, 'workeroutput'):
      config.workeroutput['share'] = self.summary

  @pytest.hookimpl(optionalhook=True)
  def pytest_configure_node(self, node):
    """Gives all xdist workers one choice, even if the work tree changes."""
    node.workerinput['share'] = self.share
    node.workerinput['changes'] = [tuple(x) for x in self.changes]

  @pytest.hookimpl(optionalhook=True)
  def pytest_testnodedown(self, node):
    self.summary = getattr(node, 'workeroutput', {}).get('share', self.summary)

  def pytest_terminal_summary(self, terminalreporter):
    terminalreporter.line(self.summary)


def pytest_addoption(parser):
  parser.addoption(
    '--share',
    choices=['commit', *map(str, range(SHARES))],
    help='Of the slow cases, run only this share and those that changed.',
  )
  parser.addoption(
    '--changed-seconds',
    type=float,
    default=100,
    help='The estimated seconds that changed cases may add to a share.',
  )


def pytest_configure(config):
  share = config.getoption('share')
  if share is None:
    return
  if hasattr(config, 'workerinput'):
    share = config.workerinput['share']
    changes = [Change(*x) for x in config.workerinput['changes']]
  else:
    root = config.rootpath
    share = share_of_commit(root) if share == 'commit' else int(share)
    changes = recent_changes(root)
  config.pluginmanager.register(_Share(share, changes))


@pytest.hookimpl(tryfirst=True)  # Before `-m` selects
def pytest_collection_modifyitems(items):
  _mark(items)

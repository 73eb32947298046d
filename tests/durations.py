"""Prints the seconds of each test file, and starts long files first. A pytest plugin.

`make durations LOG=ci.log` stores the seconds of a run in `durations.txt`.
"""

from __future__ import annotations

import collections
import pathlib
import re
import sys

import pytest

from tests import selection

ROOT = pathlib.Path(__file__).parents[1]
STORED = ROOT / 'tests' / 'durations.txt'
LEAST_STORED_SECONDS = 10
TIERS = ('quick', 'slow')
_ROW = re.compile(r'([\d.]+) s +([\d.]+) s +\d+  (\S+\.py)$', re.MULTILINE)


def _path(nodeid: str) -> str:
  return nodeid.split('::')[0]


def _stored_seconds() -> dict[tuple[str, str], float]:
  """Returns the seconds by file and tier."""
  rows = map(str.split, STORED.read_text().splitlines())
  return {(path, tier): float(seconds) for seconds, tier, path in rows}


def _tier(item: pytest.Item) -> str:
  return 'quick' if item.get_closest_marker('quick') else 'slow'


class Table:
  """Sums setup, call and teardown by file. Under xdist it gets all workers' reports."""

  def __init__(self):
    self.seconds = {tier: collections.Counter() for tier in TIERS}
    self.cases = collections.Counter()

  def pytest_runtest_logreport(self, report):
    path = _path(report.nodeid)
    tier = getattr(report, 'tier', 'slow')  # The report of a crash has none.
    self.seconds[tier][path] += report.duration
    self.cases[path] += report.when == 'setup'

  def pytest_terminal_summary(self, terminalreporter):
    if not self.cases:
      return
    quick, slow = self.seconds.values()
    # Files below a second, mostly doctests, count only in the total.
    rows = [
      (quick[path], slow[path], self.cases[path], path)
      for path, seconds in (quick + slow).most_common()
      if seconds >= 1
    ]
    rows.append((quick.total(), slow.total(), self.cases.total(), 'total'))
    terminalreporter.section('seconds per file')
    terminalreporter.line('{:>9} {:>9}  cases'.format(*TIERS))
    for row in rows:
      terminalreporter.line('{:7.1f} s {:7.1f} s {:6}  {}'.format(*row))


def pytest_configure(config):
  config.pluginmanager.register(Table())
  # xdist would start the files with the most cases first.
  config.option.loadscopereorder = False


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item):
  report = yield
  report.tier = _tier(item)
  return report


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config, items):
  """Under xdist, starts the first files and then long ones, so that the workers finish together."""
  if not hasattr(config, 'workerinput'):
    return
  stored = _stored_seconds()
  seconds = collections.Counter()
  for path, tier in {(_path(item.nodeid), _tier(item)) for item in items}:
    seconds[path] += stored.get((path, tier), 0)
  cases = collections.Counter(_path(item.nodeid) for item in items)

  def length(item):
    path = _path(item.nodeid)
    return path in selection.FIRST, seconds[path], cases[path], path

  items.sort(key=length, reverse=True)  # Stable: a file keeps its order.


def main(log: str) -> None:
  """Replaces the stored seconds by those of the long files in a log."""
  measured = {}
  text = pathlib.Path(log).read_text(errors='replace')
  for *columns, path in _ROW.findall(text):
    for tier, value in zip(TIERS, map(float, columns), strict=True):
      if value > measured.get((path, tier), 0):
        measured[path, tier] = value
  if not measured:
    raise SystemExit(f'{log} has no table of seconds per file')

  seconds = collections.Counter(measured)
  rows = [
    f'{value:.0f} {tier} {path}\n'
    for (path, tier), value in seconds.most_common()
    if value >= LEAST_STORED_SECONDS and (ROOT / path).exists()
  ]
  STORED.write_text(''.join(rows))
  print(f'{STORED}: {len(rows)} rows')


if __name__ == '__main__':
  main(*sys.argv[1:])

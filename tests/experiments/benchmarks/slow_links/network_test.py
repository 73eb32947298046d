"""The hosts of the network benchmarks, where namespaces are permitted."""

import pathlib
import subprocess
import sys

import numpy as np
import pytest

from experiments.benchmarks import hosts
from experiments.benchmarks.slow_links import network, tasks

ROOT = pathlib.Path(__file__).parents[4]
PERIOD = tasks.PERIOD


def test_without_rights_it_ends_with_one_line(monkeypatch):
  monkeypatch.setenv('PATH', '')
  with pytest.raises(hosts.NotPermittedError, match='^network namespaces need'):
    with hosts.connected(2):
      raise AssertionError('there must be no hosts')


@pytest.fixture
def two():
  try:
    with hosts.connected(2) as network:
      yield network
  except hosts.NotPermittedError as error:
    pytest.skip(str(error))


@pytest.mark.slow
@pytest.mark.multihost
def test_two_hosts_send_what_the_ledger_counts(two, monkeypatch):
  """A real run at 100 Mbit/s, whose time is that of its bytes."""
  monkeypatch.chdir(ROOT)
  two.set_rate(100)
  group = network.Group(two, network.LIBRARY, sys.executable)
  run = group.run(
    task='text',
    method=tasks.DENSE,
    seed=0,
    calls=2,
    target=None,
    learning_rate=0.008,
  )
  np.testing.assert_allclose(sum(run['bytes']), run['counted'], rtol=0.1)
  # Two workers send one model each per step; the first packets may be faster.
  assert run['counted'] == 2 * PERIOD * 422_272 * 4
  assert sum(run['seconds']) > 0.8 * run['counted'] * 8 / 100e6


@pytest.mark.slow
def test_nothing_stays_after_a_signal():
  program = (
    'from experiments.benchmarks import hosts\n'
    'with hosts.connected(2) as two:\n'
    '  child = two.start(0, ["sleep", "60"], {})\n'
    '  print(two.switch, flush=True)\n'
    '  child.wait()\n'
  )
  child = subprocess.Popen(
    [sys.executable, '-c', program],
    cwd=ROOT,
    stdout=subprocess.PIPE,
    stderr=subprocess.PIPE,
    text=True,
  )
  name = child.stdout.readline().strip()
  if not name:
    pytest.skip(child.communicate()[1].splitlines()[-1])
  child.terminate()
  child.communicate(timeout=30)
  assert child.returncode == 143
  left = subprocess.run(['ip', 'netns'], capture_output=True, text=True).stdout
  assert name.removesuffix('-switch') not in left

"""The network benchmark: what it counts, and two real hosts where that is permitted."""

import itertools
import pathlib
import subprocess
import sys
import types

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from experiments.benchmarks import hosts
from experiments.benchmarks.slow_links import network, tasks
from jax_dsgd import ledger, runtime

ROOT = pathlib.Path(__file__).parents[4]
PERIOD = tasks.PERIOD
N = 32 * 64  # entries of the model below
# Bytes on the link of one of four workers in a round of 8 steps: an all-reduce
# puts 2 x 3/4 of an operand on it, a gather 3 operands, and gossip on a ring 2.
ON_LINK = {
  'all-reduce': PERIOD * 1.5 * 4 * N,
  'float16': PERIOD * 1.5 * 2 * N,
  'PowerSGD': PERIOD * 1.5 * 4 * 4 * (32 + 64),
  'signs': PERIOD * 3 * (N / 8 + 4),
  'top 1 %': PERIOD * 3 * 20 * (4 + 2),
  'local steps': 1.5 * 4 * N,
  'local signs': 3 * (N / 8 + 4),
  'gossip signs': PERIOD * 2 * (N / 8 + 4),
}


@pytest.mark.parametrize('method', tasks.METHODS)
def test_the_bytes_on_a_link_of_every_method(method):
  tx = tasks.algorithm(task='digits', method=method, axis_name='workers', n=4)

  def one_round(x):
    def step(carry, _):
      x, state = carry
      updates, state = tx.update(x, state, x)
      return (x + updates, state), None

    return jax.lax.scan(step, (x, tx.init(x)), length=PERIOD)[0][1]

  state = runtime.emulate(4).spmd(one_round)(jnp.ones((4, 32, 64)))
  assert ledger.bytes_on_link(state).tolist() == [ON_LINK[method]] * 4


def runs():
  """Three seeds of two methods at two speeds; signs need twice the steps."""
  made = []
  for library, method, calls, seconds in (
    (network.LIBRARY, 'signs', 4, 0.08),
    (network.TORCH, 'all-reduce', 2, 0.8),
  ):
    case = {'task': 'digits', 'method': method, 'library': library}
    for seed in range(3):
      losses = [5.0] * (calls + seed - 1) + [0.1]
      run = {'rate': 1000, 'seed': seed, 'seconds': [99.0] * len(losses)}
      made.append(case | run | {'losses': losses})
    for rate, turn in itertools.product((100, 1000), range(3)):
      # The machine is slow in one turn.
      call = seconds * 100 / rate * (3 if turn == 1 else 1)
      run = {'rate': rate, 'seed': 0, 'turn': turn, 'seconds': [call] * 2}
      made.append(case | run | {'losses': []})
  for run in made:
    run['bytes'] = [8e6] * len(run['seconds'])
    if run['library'] == network.LIBRARY:
      run['counted'] = 4e6 * len(run['seconds'])
  return made


def complete(rows, seconds_of):
  for run in network.missing_runs(rows):
    losses = [] if 'turn' in run else [0.1]
    measured = {'seconds': [seconds_of(run)] * 2, 'bytes': [1, 1]}
    rows.append(run | measured | {'losses': losses})
  return rows


@pytest.fixture
def digits_at_100(monkeypatch):
  chosen = types.SimpleNamespace(
    tasks=['digits'], methods=tasks.METHODS, rates=['100'], seeds=3
  )
  chosen.torch = 'python'
  monkeypatch.setattr(network, 'flags', types.SimpleNamespace(FLAGS=chosen))


def test_a_machine_that_gets_slower_hardly_favors_a_method(digits_at_100):
  """All methods are equally fast. The time of a call doubles during the turns."""
  ticks = itertools.count()
  count = 12 * network.TURNS
  rows = complete([], lambda run: 'turn' in run and 1 + next(ticks) / count)
  seconds = (
    network._table(rows, 'digits').record().data['Step at 100 Mbit/s ms']
  )
  assert len(seconds) == 12
  assert max(seconds) / min(seconds) < 1.2


def test_it_resumes_anywhere_and_times_slow_runs_once(digits_at_100):
  def seconds_of(run):
    return 20.0 if run['method'] == 'all-reduce' else 1.0

  rows = complete([], seconds_of)
  ours = network.select(rows, library=network.LIBRARY)
  assert len(network.timed(ours, method='all-reduce')) == 1
  assert len(network.timed(ours, method='signs')) == network.TURNS
  for count in range(len(rows) + 1):
    assert complete(rows[:count], seconds_of) == rows


def test_the_table_has_both_libraries():
  _, *head, rule, torch, signs = network.table(runs(), 'digits').splitlines()
  assert head[-1].split()[0] == 'Method'
  assert [x[-12:].strip() for x in head] == ['Time at', '1,000 Mbit/s', '(s)']
  assert torch.split() == (
    'DDP allreduce 1.000 – 100.0 10.0 2.40 ± 0.80 0.240 ± 0.080'.split()
  )
  assert signs.split() == (
    'signs 1.000 0.500 10.0 1.0 0.400 ± 0.080 0.0400 ± 0.0080'.split()
  )
  assert len(rule) <= 100


@pytest.mark.parametrize('task', tasks.TASKS)
def test_the_record_has_the_seconds_of_each_seed(task, recorded):
  rows = runs() + [x | {'rate': 10} for x in network.select(runs(), rate=100)]
  network._table([x | {'task': task} for x in rows], task).show()
  seconds = recorded(f'network_{task}').cell(
    'DDP allreduce', 'Time at 10 Mbit/s'
  )
  assert seconds == [1.6, 2.4, 3.2]


def test_a_workdir_without_turns_keeps_its_times():
  old = network.trained(runs()) + network.select(runs(), rate=100, turn=0)
  for run in old:
    run.pop('turn', None)
  record = network._table(old, 'digits').record()
  row = [x[0] for x in record.rows].index('DDP allreduce')
  assert record.data['Step at 1,000 Mbit/s ms'][row] == 99e3 / PERIOD
  assert record.cell('DDP allreduce', 'Time at 100 Mbit/s') == pytest.approx(
    [1.6, 2.4, 3.2]
  )


def test_a_method_that_misses_the_target_has_no_seconds():
  missed = runs()
  for run in missed:
    if run['losses'] and run['seed'] == 1:
      run['losses'][-1] = 0.5
  fields = {'task': 'digits', 'library': network.LIBRARY, 'method': 'signs'}
  seconds = network.seconds_to_target(missed, **fields, rate=100)
  assert np.isinf(seconds).tolist() == [False, True, False]
  assert network.table(missed, 'digits').splitlines()[-1].split()[-2:] == [
    '–',
    '–',
  ]


def test_the_figure_has_a_line_per_method():
  (axes,) = network.figure(runs(), ['digits']).axes
  lines = {line.get_label(): line for line in axes.get_lines()}
  assert lines.keys() == {'signs', 'DDP allreduce'}
  assert lines['DDP allreduce'].get_xdata().tolist() == [100, 1000]
  np.testing.assert_allclose(lines['DDP allreduce'].get_ydata(), [2.4, 0.24])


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
    task='digits', method='all-reduce', seed=0, calls=2, target=None
  )
  np.testing.assert_allclose(sum(run['bytes']), run['counted'], rtol=0.1)
  # Two workers send one model each per step; the first packets may be faster.
  assert run['counted'] == 2 * PERIOD * 301_066 * 4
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

"""The benchmarks run and print what they claim; their times are not tested."""

import subprocess
import sys

import numpy as np
import pytest

from experiments.benchmarks import (
  break_even,
  gossip,
  predictions,
  reductions,
  updates,
)
from experiments.benchmarks import compressors as benchmark
from jax_dsgd import compressors, planning


@pytest.fixture
def few(monkeypatch):
  members = ((compressors.cast(), 0.15), (compressors.random_k(0.01), None))
  monkeypatch.setattr(benchmark, 'MEMBERS', members)


def test_one_line_per_compressor(few, capsys):
  benchmark.print_table(entries=3000, rounds=1)
  first, *head, _, cast, random, _ = capsys.readouterr().out.splitlines()
  assert first.startswith('NumPy copies the 3,000 float32')
  assert len(head) == 2
  assert head[-1].split()[0] == 'compressor'
  assert cast.split()[:2] == ["cast('bfloat16')", '2.0']
  assert random.split()[:2] == ['random_k(fraction=0.01)', '100.0']


def test_errors_are_those_of_the_compressor():
  x = benchmark.gradient(3000)
  assert benchmark.measure(compressors.identity(), x, rounds=1).error == 0
  assert (
    0.9 < benchmark.measure(compressors.random_k(0.01), x, rounds=1).error < 1
  )


@pytest.mark.filterwarnings('ignore::UserWarning')
def test_updates_count_the_bytes_on_a_ring():
  entries = 2 * 2048**2
  plain, signs = (
    updates.link_bytes(updates.Case(x, 'large')) for x in ('plain', 'sign')
  )
  assert plain == 2 * 255 / 256 * 4 * entries
  assert signs == pytest.approx(255 * entries / 8, rel=1e-3)


@pytest.mark.filterwarnings('ignore::UserWarning')
def test_block_top_k_is_not_unrolled_over_workers():
  assert updates.equations(updates.Case('block_top_k', 'large')) == 1


def test_updates_go_on_after_a_timeout(capsys):
  updates.print_measure('link', [updates.Case('plain', 'large')] * 2, timeout=0)
  assert capsys.readouterr().out.count('no result in 0 s') == 2


def test_break_even_by_hand():
  sparse, shared = compressors.top_k(0.1), compressors.random_k(0.1)
  speed = break_even.link_speed
  # Dense, a link of a ring of 4 carries 1.5 times the model; a gather carries
  # three payloads.
  assert speed(sparse, 200, 1000, workers=4, seconds=2.0) == (1500 - 600) / 2
  assert speed(shared, 200, 1000, workers=4, seconds=2.0) == (1500 - 300) / 2
  assert speed(sparse, 200, 1000, workers=64, seconds=2.0) == 0


def test_break_even_prints_bytes(few, capsys):
  break_even.print_table(entries=3000, workers=8, rounds=1)
  lines = capsys.readouterr().out.splitlines()[1:]
  # 7 payloads of 6,000 bytes, in MB
  assert lines[2].split()[:3] == ["cast('bfloat16')", '6,000', '0.042']
  assert lines[2].split()[-1] == 'never'
  assert lines[3].split()[:3] == ['random_k(fraction=0.01)', '120', '0.00021']


@pytest.mark.slow
def test_gossip_times_workers_and_counts_the_predicted_rounds(
  monkeypatch, capsys
):
  gossip.print_speeds((2, 4), hidden=3, batch=2, repeats=1)
  first, header, _, *lines, _ = capsys.readouterr().out.splitlines()
  # 64 x 3 + 3 + 3 x 10 + 10
  assert '235 parameters and 2 examples' in first
  assert header.split()[1::3] == ['2', '4', 'largest']
  assert [line[:22].strip() for line in lines] == ['no mixing', *gossip.TIMED]
  graphs = {
    name: gossip.GRAPHS[name] for name in ('ring', 'one_peer_exponential')
  }
  monkeypatch.setattr(gossip, 'GRAPHS', graphs)
  rows = list(gossip.consensus((4, 16)))
  # The ring of 16 falls by (1 + 2 cos(pi / 8)) / 3 per round; the other is the
  # mean after log2 n.
  assert [row[2:] for row in rows] == [(7, 7), (133, 133), (2, 2), (4, 4)]
  left, right = gossip.figure(rows, workers=4).axes
  assert left.get_lines()[0].get_ydata()[0] == pytest.approx(1)
  assert right.get_lines()[0].get_xdata().tolist() == [4, 16]


@pytest.mark.slow
def test_reductions_send_the_bytes_that_are_counted(capsys):
  slow = planning.Hierarchy((2, 4), latency=1.0)
  reductions.table(slow, [400])
  first, _, header, *lines, last = capsys.readouterr().out.splitlines()
  assert first == 'level 0: 2 units, 1000000 us, 1.00 GB/s'
  assert header.split()[-2:] == ['counted', 'compiled']
  assert len(lines) == 5
  for line in lines:
    counted, compiled = line.split()[-2:]
    assert counted == compiled
  # 100 numbers in 8 pieces of 13: 8, 2 and 2 pieces are sent.
  assert lines[-1].split()[-1] == str(12 * 13 * 4)
  assert last.startswith('measured / predicted seconds: median 0.00')


def test_predictions_are_compared_with_measured_seconds():
  """Measured times are 1, 2 and 3 times the predicted ones."""
  rows = [
    {'rate': rate, 'nbytes': size, 'predicted': 0.01, 'measured': 0.01 * factor}
    for rate in predictions.RATES
    for size in predictions.SIZES
    for factor in (3, 1, 2)
  ]
  _, _, *lines = predictions.table(rows).splitlines()
  assert len(lines) == len(predictions.RATES) * len(predictions.SIZES)
  assert lines[0].split()[2:] == ['10.0', '20.0', '1.00', 'to', '3.00']
  (axes,) = predictions.figure(rows).axes
  points, *_ = axes.get_lines()
  np.testing.assert_allclose(points.get_ydata()[:3], [30, 10, 20])


@pytest.mark.slow
@pytest.mark.parametrize(
  'name', ['accelerators', 'large_model', 'offload', 'pretraining', 'shardings']
)
def test_a_missing_tpu_compiler_is_one_line(name):
  program = (
    "import runpy, sys; sys.modules['libtpu'] = None; "
    f"runpy.run_module('experiments.benchmarks.{name}', run_name='__main__', alter_sys=True)"
  )
  done = subprocess.run(
    [sys.executable, '-c', program], capture_output=True, text=True, check=False
  )
  (line,) = done.stderr.splitlines()
  assert done.returncode == 78 and 'libtpu is not installed' in line

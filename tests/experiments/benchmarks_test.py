"""The benchmarks run and print what they claim; their times are not tested."""

import subprocess
import sys

import numpy as np
import pytest

from experiments.benchmarks import predictions, reductions
from jax_dsgd import planning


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

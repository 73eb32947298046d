"""The benchmark of one step of delay."""

import numpy as np
import pytest

from experiments import records
from experiments.benchmarks import delay
from jax_dsgd import trainer


def test_the_speedup_is_the_median_of_the_blocks_ratios():
  seconds = np.array([[2.0, 1.0], [3.0, 2.0], [4.0, 4.0]])
  row = delay.time_row('error_feedback', 1.5, seconds, [2.5, 2.75])
  names = [x if isinstance(x, str) else x[0] for x in row]
  assert names == [x[0] for x in records.read('sites_delay').columns]
  assert list(row.values())[2:5] == [3.0, 2.0, 1.5]


@pytest.mark.slow
def test_a_config_with_a_delay_trains(tmp_path):
  fields = {'steps': 40, 'sample_tokens': 0}
  summary = trainer.run(delay._config('error_feedback', 1, fields), tmp_path)
  assert summary['test_loss'] < 3.2
  assert summary['consensus_distance'] > 0

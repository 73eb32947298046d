"""The benchmark of learned outer steps records a row; no times are tested."""

import pytest

from experiments.benchmarks import meta


@pytest.mark.slow
def test_a_step_beside_others(recorded):
  meta.print_steps(4, repeats=1)
  assert recorded('learned_step').rows[0][0] == 16

"""Calibration recovers a machine from its times, which a scripted clock gives."""

import numpy as np
import pytest

from jax_dsgd import planning
from jax_dsgd.planning._model import calibrate


@pytest.mark.slow
def test_the_machine_at_hand_becomes_a_hierarchy(clock):
  # Eight devices take 6 steps and send 7/4 of the data; then a product of 256^3.
  sizes = 2.0 ** np.array([10, 16, 20, 22])
  seconds = [*(6 * 1e-5 + 7 / 4 * sizes / 2e9), 2 * 256**3 / 1e11]
  clock(calibrate, np.repeat(seconds, 5) * 10)  # five times ten in a row
  machine = planning.calibrate()
  assert machine.hierarchy.sizes == (8,)
  np.testing.assert_allclose(machine.hierarchy.latency, [1e-5])
  np.testing.assert_allclose(machine.hierarchy.bandwidth, [2e9])
  assert machine.flops == pytest.approx(1e11)

  plan = planning.plan_mesh(machine.hierarchy, {'workers': 8}, {'workers': 1e6})
  assert plan.seconds == pytest.approx(6e-5 + 7 / 4 * 1e6 / 2e9)
  clock(calibrate, [90, 10, 30, 20, 40])
  assert planning.measure_program(plan.programs['workers'], 1e6) == 3


def test_other_numbers_of_devices_are_refused():
  with pytest.raises(ValueError, match=r'8 devices .*, got \(2, 2\)'):
    planning.calibrate((2, 2))
  with pytest.raises(ValueError, match=r'8 devices .*, got \(2, 8\)'):
    planning.measure_program(planning.torus(2, 8), 1e3)

"""A pipeline and data parallelism, as the benchmark times them."""

from __future__ import annotations

import jax
import numpy as np
import pytest

from experiments.benchmarks import pipelines, timing


@pytest.mark.slow
def test_both_steps_compute_the_gradient_of_the_same_loss(monkeypatch):
  """A benchmark of two different things would say nothing."""
  gradients = []

  def paired(*programs, repeats):
    gradients.extend(jax.device_get(program()) for program in programs)
    return 1.0, 1.0, 1.0

  monkeypatch.setattr(timing, 'paired', paired)
  found = pipelines.measure(2, micro_batches=4, width=16, bits=None, repeats=1)
  assert found.ratio == 4 / 5  # the bubble's ideal, for equal seconds
  whole, staged = gradients
  # Each device has the mean over its own half, and each stage its own layers.
  np.testing.assert_allclose(
    staged.reshape(-1, 16, 16), whole.mean(axis=0), rtol=1e-5
  )


def test_the_record_has_a_row_per_stages_and_bits(monkeypatch, recorded):
  def measure(stages, *, micro_batches, **_):
    return pipelines.Step(seconds=1, ratio=micro_batches)

  monkeypatch.setattr(pipelines, 'measure', measure)
  pipelines.print_table([2], width=16, repeats=1)
  assert recorded('gpipe').rows == [[2, 32, 4, 8, 16], [2, 4, 4, 8, 16]]

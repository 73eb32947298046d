"""Compares the workdirs of two runs."""

import jax
import numpy as np
import pytest

from jax_dsgd.trainer import exporting
from jax_dsgd.trainer.results import metrics


def assert_same_run(workdir, reference):
  lines = metrics.read(str(workdir))
  for line, expected in zip(lines, metrics.read(str(reference)), strict=True):
    for name in {'step', 'loss', 'gradient_norm', 'test_loss'} & set(expected):
      assert line[name] == pytest.approx(expected[name], rel=2e-5), name
  jax.tree.map(
    lambda a, b: np.testing.assert_allclose(a, b, atol=5e-6),
    exporting.load_params(workdir),
    exporting.load_params(reference),
  )

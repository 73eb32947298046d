"""Muon with an all-reduce in every step, and AdamW outside the hidden matrices."""

from __future__ import annotations

import jax
import optax

from experiments.leaderboard.task import Task
from jax_dsgd import transforms

FAMILY = 'dense'
START = {'learning_rate': 0.008}


def method(task: Task, learning_rate: float) -> optax.GradientTransformation:
  def dimensions(params):
    # Only the matrices of the scanned blocks have three axes.
    matrix = optax.contrib.MuonDimensionNumbers(1, 2)
    return jax.tree.map(lambda x: matrix if x.ndim == 3 else None, params)

  # The settings of `algorithms.muloco`
  muon = optax.contrib.muon(
    task.schedule(learning_rate),
    beta=0.9,
    adam_b2=0.99,
    muon_weight_dimension_numbers=dimensions,
    consistent_rms=0.2,
  )
  return optax.chain(transforms.mean_over(task.axis_name), muon)

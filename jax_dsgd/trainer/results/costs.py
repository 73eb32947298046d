"""The cost of a method: its steps, over those in which dense training reaches its loss."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence

import numpy as np

from jax_dsgd.trainer.results import papers

LENGTHS = (1 / 16, 1 / 8, 1 / 4, 1 / 2, 1, 2)  # of dense runs, over a method's


def level(losses: Sequence[float]) -> float:
  """Returns the mean logarithm of the seeds' final losses, by which runs are compared."""
  if min(losses) <= 0:
    raise ValueError(f'a cost needs positive test losses, got {min(losses):g}')
  return float(np.log(losses).mean())


def dense_length(
  losses: Sequence[float],
  lengths: Sequence[float],
  dense: Sequence[Sequence[float]],
) -> float:
  """Returns the length at which the dense losses [lengths, seeds] equal a method's."""
  curve = np.minimum.accumulate([*map(level, dense)])
  return float(np.exp(np.interp(-level(losses), -curve, np.log(lengths))))


def cell(
  steps: int, losses: Sequence[float], dense: Mapping[int, Sequence[float]]
) -> str:
  """Formats the cost of a run, given the dense losses by their steps.

  >>> dense = {50: [2.0], 100: [1.0]}
  >>> [cell(100, [x], dense) for x in (0.5, 1.0, 1.5, 3.0, math.inf)]
  ['≤ 1.00', '1.00', '1.50', '≥ 2.00', '-']
  """
  dense = {x: dense[x] for x in sorted(dense) if math.inf not in dense[x]}
  if math.inf in losses or not dense:
    return '-'
  cost = steps / dense_length(losses, [*dense], [*dense.values()])
  own, levels = level(losses), [*map(level, dense.values())]
  sign = '≥ ' if own > levels[0] else '≤ ' if own < min(levels) else ''
  return papers.cell(f'{sign}{cost:.2f}', np.array([cost]))

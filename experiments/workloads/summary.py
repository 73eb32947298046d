"""Writes the table of costs that `planning.plan_method` reads, from the stored results."""

from __future__ import annotations

import collections
import json
from typing import Any

import numpy as np

from experiments import records
from experiments.workloads import board, lengths, suite

FILE = records.ROOT / 'jax_dsgd' / 'planning' / '_methods' / 'costs.json'


def table() -> dict[str, Any]:
  """Returns the costs, and how they change with the length of a run and with the workers."""
  # A cost below 1 is an accident of one optimizer, on which no plan should count.
  logs = {
    entry: {name: np.log(max(cost, 1)) for name, (_, cost) in points.items()}
    for entry, points in board.points().items()
  }
  by_length = lengths.costs_of(board.stored(lengths.NAME, records.FOLDER))
  ranges = {
    name: _range(list(logs[name].values()))
    for name, (_, workers) in board.ENTRIES.items()
    if workers == 8 and 'delay' not in name
  }

  # The suite's runs are too short for period 64. The longest run relates it to period 32.
  smallest, largest = min(by_length)[0], max(by_length)[0]
  at_32, at_64 = (np.log(by_length[smallest, x][-1]) for x in (32, 64))
  ranges['local_steps, period 64'] = (
    ranges['local_steps, period 32'] * at_64 / at_32
  )

  # The logarithm of the cost at each length, over that at the suite's mean length
  steps = [x.steps for x in suite.ALL.values()]
  exponents = collections.defaultdict(dict)
  for (size, period), costs in by_length.items():
    curve = np.log(costs)
    curve /= np.interp(np.log(steps).mean(), np.log(lengths.STEPS), curve)
    points = zip(map(str, lengths.STEPS), curve.round(3).tolist(), strict=True)
    exponents[str(size)][str(period)] = dict(points)

  many = logs['error_feedback, 32 workers']
  factor = np.exp(np.mean([many[x] - logs['error_feedback'][x] for x in many]))
  return {
    'parameters': largest,
    'steps': max(*steps, *lengths.STEPS),
    'costs': {k: np.exp(x).round(3).tolist() for k, x in ranges.items()},
    'exponent by size, period, steps': exponents,
    'factor by workers': {'8': 1.0, '32': round(float(factor), 3)},
  }


def _range(logs: list[float]) -> np.ndarray:
  low, high = np.percentile(logs, [10, 90])
  return np.array([low, np.mean(logs), high])


def write() -> None:
  """Writes the file."""
  FILE.write_text(json.dumps(table(), indent=1) + '\n', encoding='utf-8')


if __name__ == '__main__':
  write()

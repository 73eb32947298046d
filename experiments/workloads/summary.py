"""Writes the table of costs that `planning.plan_method` reads, from the stored results."""

from __future__ import annotations

import collections
import json
from typing import Any

import numpy as np

from experiments import records
from experiments.workloads import board, lengths, scaling, suite

FILE = records.ROOT / 'jax_dsgd' / 'planning' / '_methods' / 'costs.json'


def table() -> dict[str, Any]:
  """Returns the costs, and how they change with the length of a run and with the workers."""
  by_length = _logs_by_length()
  tuned, as_given = _logs(board.TUNED), _logs(board.AS_GIVEN)
  ranges = {}
  for name, (_, workers) in board.ENTRIES.items():
    call = name.partition(',')[0]
    if name == call:
      ranges[name] = _range(tuned[name] + as_given[name])
    elif workers == 8 and not name.endswith(('delay 1', 'flat')):
      # Variants run only on the tuned track. A period scales as the default one does.
      ranges[name] = _range(tuned[name])
      if call == 'local_steps':
        ranges[name] *= ranges[call][1] / np.mean(tuned[call])
      ranges[name] = np.maximum(ranges[name], ranges['error_feedback'])

  # The suite's runs are too short for period 64. The longest run relates it to period 32.
  smallest, largest = min(by_length)[0], max(by_length)[0]
  at_32, at_64 = (by_length[smallest, x][-1] for x in (32, 64))
  ranges['local_steps, period 64'] = (
    ranges['local_steps, period 32'] * at_64 / at_32
  )

  # The logarithm of the cost at each length, over that at the suite's mean length
  steps = [x.steps for x in suite.ALL.values()]
  exponents = collections.defaultdict(dict)
  for (size, period), logs in by_length.items():
    curve = logs / np.interp(np.log(steps).mean(), np.log(lengths.STEPS), logs)
    points = zip(map(str, lengths.STEPS), curve.round(3).tolist(), strict=True)
    exponents[str(size)][str(period)] = dict(points)

  by_workers = {}
  for call, cells in board.stored(scaling.NAME, records.FOLDER).items():
    means = np.maximum(cells[:-1], 1).reshape(2, -1).prod(0) ** 0.5
    by_workers[call] = dict(
      zip(map(str, scaling.WORKERS), means.round(3).tolist(), strict=True)
    )
  return {
    'parameters': largest,
    'steps': max(*steps, *lengths.STEPS),
    'costs': {k: np.exp(x).round(3).tolist() for k, x in ranges.items()},
    'exponent by size, period, steps': exponents,
    'cost by workers': by_workers,
  }


def _logs_by_length() -> dict[tuple[int, int], np.ndarray]:
  """Returns the logarithms of the costs, by size and period, as the mean over the optimizers."""
  found = collections.defaultdict(list)
  data = board.stored(lengths.NAME, records.FOLDER)
  for (_, *key), costs in lengths.costs_of(data).items():
    found[tuple(key)].append(np.log(costs))
  return {key: np.mean(logs, 0) for key, logs in found.items()}


def _logs(track: board.Track) -> dict[str, list[float]]:
  """A cost below 1 is an accident of one optimizer, on which no plan should count."""
  return {
    entry: [
      np.log(max(cost, 1))
      for name, (_, cost) in points.items()
      if track.workloads[name].workers == 8
    ]
    for entry, points in board.points(track=track).items()
  }


def _range(logs: list[float]) -> np.ndarray:
  low, high = np.percentile(logs, [10, 90])
  return np.array([low, np.mean(logs), high])


def write() -> None:
  """Writes the file."""
  FILE.write_text(json.dumps(table(), indent=1) + '\n', encoding='utf-8')


if __name__ == '__main__':
  write()

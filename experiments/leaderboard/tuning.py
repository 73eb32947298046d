"""The search for hyperparameters, the same for every entry."""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterator, Mapping, Sequence

Values = Mapping[str, float]
Trial = tuple[Values, float]  # hyperparameters, and the final test loss

BUDGET = 5  # runs, before any widening
_MOST = 20


def best(trials: Sequence[Trial]) -> Values:
  """Returns the values with the lowest loss; if all diverged, the smallest."""
  return min(trials, key=lambda x: (x[1], math.prod(x[0].values())))[0]


def next_values(start: Values, trials: Sequence[Trial]) -> Values | None:
  """Returns the hyperparameters to try next, or None if tuning is finished.

  Each trial halves or doubles one value of the best trial so far, and once those
  are tried, takes smaller factors. After `BUDGET` trials, the grid is only
  widened, until the best trial has a worse neighbor on both sides of each value.

  Raises:
    ValueError: the optimum is still at an edge after many trials.

  >>> next_values({'learning_rate': 0.1}, [({'learning_rate': 0.1}, 2.0)])
  {'learning_rate': 0.05}
  """
  if not trials:
    return dict(start)
  center = best(trials)
  tried = [values for values, _ in trials]
  candidates = _beyond_edges(center, tried)
  if len(trials) < BUDGET:
    candidates = itertools.chain(candidates, _neighbors(center))
  values = next((x for x in candidates if not _is_among(x, tried)), None)
  if values and len(trials) >= _MOST:
    raise ValueError(
      f'the best of {len(trials)} trials is still at an edge, {center}: change START'
    )
  return values


def _beyond_edges(center: Values, tried: Sequence[Values]) -> Iterator[Values]:
  for name, value in center.items():
    # The best learning rate depends on the other values, so these must be equal.
    line = [x[name] for x in tried if {**x, name: value} == center]
    if value <= min(line):
      yield _scaled(center, name, 1 / 2)
    if value >= max(line):
      yield _scaled(center, name, 2)


def _neighbors(center: Values) -> Iterator[Values]:
  for level in itertools.count():
    factor = 2 ** (1 / 2**level)
    for name in center:
      yield _scaled(center, name, 1 / factor)
      yield _scaled(center, name, factor)


def _scaled(values: Values, name: str, factor: float) -> Values:
  return {**values, name: float(f'{values[name] * factor:.4g}')}


def _is_among(values: Values, tried: Sequence[Values]) -> bool:
  return any(
    all(math.isclose(values[name], x[name], rel_tol=0.01) for name in values)
    for x in tried
  )

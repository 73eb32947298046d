"""The search for hyperparameters of `jax-dsgd sweep --tune` and of the leaderboard."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence

Values = Mapping[str, float]
Trial = tuple[Values, float]  # hyperparameters, and the final test loss

BUDGET = 20  # the most trials of one search


def best(trials: Sequence[Trial]) -> Values:
  """Returns the values whose highest loss is lowest; if all diverged, the smallest."""
  return min(
    (values for values, _ in trials),
    key=lambda x: (max(losses_of(x, trials)), math.prod(x.values())),
  )


def losses_of(values: Values, trials: Sequence[Trial]) -> list[float]:
  """Returns the losses of the trials with these values, one per seed."""
  return [loss for tried, loss in trials if _are_close(values, tried)]


def next_values(
  start: Values, trials: Sequence[Trial], seeds: int = 1
) -> Values | None:
  """Returns the hyperparameters to try next, or None if tuning is finished.

  Each trial halves or doubles one of the best values so far, until these have a
  worse neighbor on both sides of each. They are then tried on further seeds, and
  count with their highest loss. So a learning rate beside a cliff gives way to a
  neighbor, with which the search goes on.

  Args:
    start: the values of the first trial.
    trials: those so far.
    seeds: how many trials the best values need.

  Raises:
    ValueError: the optimum is still at an edge after `BUDGET` trials.

  >>> next_values({'learning_rate': 0.1}, [({'learning_rate': 0.1}, 2.0)])
  {'learning_rate': 0.05}
  """
  if not trials:
    return dict(start)
  center = best(trials)
  values = next(
    (x for x in _neighbors(center) if not losses_of(x, trials)), None
  )
  if values is None:
    return center if len(losses_of(center, trials)) < seeds else None
  if len(trials) >= BUDGET:
    raise ValueError(
      f'the best of {len(trials)} trials is still at an edge, {center}: start from other values'
    )
  return values


def _neighbors(center: Values) -> Iterator[Values]:
  for name, value in center.items():
    for factor in (1 / 2, 2):
      yield {**center, name: float(f'{value * factor:.4g}')}


def _are_close(first: Values, second: Values) -> bool:
  return all(math.isclose(first[x], second[x], rel_tol=0.01) for x in first)

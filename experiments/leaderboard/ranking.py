"""Ranks that claim no more than the seeds show."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence

import numpy as np
from scipy import stats

_LEVEL = 0.05


def ranks(samples: Mapping[str, Sequence[float]]) -> dict[str, int]:
  """Returns a rank per name, from the lowest mean on.

  A new rank begins only where everything before is significantly lower than
  everything after, by a two-sided Welch's t-test at 5 %.

  >>> ranks({'a': [1.0, 1.2, 1.1], 'b': [1.1, 1.0, 1.3], 'c': [2.0, 2.1, 2.2]})
  {'a': 1, 'b': 1, 'c': 3}
  """
  names = sorted(samples, key=lambda name: float(np.mean(samples[name])))
  result = {}
  rank = 1
  for i, name in enumerate(names):
    pairs = ((samples[a], samples[b]) for a in names[:i] for b in names[i:])
    if all(is_lower(low, high) for low, high in pairs):
      rank = i + 1
    result[name] = rank
  return result


def is_lower(first: Sequence[float], second: Sequence[float]) -> bool:
  """Whether the first sample is significantly lower. Infinite values are failed runs."""
  if not all(map(math.isfinite, (*first, *second))):
    return max(first) < min(second)
  moments = [
    moment
    for x in (first, second)
    for moment in (np.mean(x), np.std(x, ddof=1), len(x))
  ]
  _, p_value = stats.ttest_ind_from_stats(
    *moments, equal_var=False, alternative='less'
  )
  return bool(p_value < _LEVEL / 2)

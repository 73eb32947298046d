"""Ranks that claim no more than the seeds show."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence

import numpy as np
from scipy import stats

_LEVEL = 0.05


def ranks(samples: Mapping[str, Sequence[float]]) -> dict[str, str]:
  """Returns the ranks that each name may have, from the lowest mean on.

  The range leaves out one rank for each sample that is significantly lower or
  higher, by a two-sided Welch's t-test at 5 %.

  >>> ranks({'a': [1.0, 1.2, 1.1], 'b': [1.1, 1.0, 1.3], 'c': [2.0, 2.1, 2.2]})
  {'a': '1–2', 'b': '1–2', 'c': '3'}
  """
  result = {}
  for name in sorted(samples, key=lambda name: float(np.mean(samples[name]))):
    others = [x for other, x in samples.items() if other != name]
    first = 1 + sum(is_lower(x, samples[name]) for x in others)
    last = len(samples) - sum(is_lower(samples[name], x) for x in others)
    result[name] = f'{first}–{last}' if first < last else str(first)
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

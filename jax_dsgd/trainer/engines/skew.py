"""Warns when the workers' steps persistently disagree."""

from __future__ import annotations

import warnings
from collections.abc import Mapping
from typing import Any

# IID data give about 0.04, and up to 0.16 in local steps; sorted labels give 0.4 to 0.9.
_HIGH = 0.3
_STEPS = 96  # those between two new values of the metric


class Alarm:
  """Warns once if the metric `client_drift` stays high.

  With an IID split it is silent. There the metric rises only when the workers have
  memorized their small shards, which a dual variable would not improve.
  """

  def __init__(self, config: Mapping[str, Any]):
    self._algorithm = config['algorithm']
    # A dual variable needs a few hundred steps to grow.
    self._patience = _STEPS * (5 if self._algorithm.get('non_iid') else 1)
    self._high_since: int | None = None
    self._is_silent = (config.get('split') or {}).get('name') == 'iid'

  def observe(self, step: int, line: Mapping[str, float]) -> None:
    """Takes the metrics of a log step."""
    value = line.get('client_drift', 0.0)
    if not value > _HIGH:
      self._high_since = None
    elif self._high_since is None:
      self._high_since = step
    elif step - self._high_since >= self._patience and not self._is_silent:
      self._is_silent = True
      warnings.warn(
        f'client_drift is {value:.2f} at step {step}: the workers have different data, so '
        f'the mean of their steps is biased; {self._remedy()}',
        stacklevel=2,
      )

  def _remedy(self) -> str:
    if self._algorithm.get('non_iid'):
      return 'lower the learning rate, or exchange more often'
    if self._algorithm['name'] == 'sign_momentum':
      return 'use error_feedback with non_iid=True'
    return 'set config.algorithm.non_iid=True'

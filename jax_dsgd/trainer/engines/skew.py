"""Warns when the workers' steps persistently disagree."""

from __future__ import annotations

import warnings
from collections.abc import Mapping
from typing import Any

from jax_dsgd.transforms._methods import drift

# IID data give about 0.04, and up to 0.16 in local steps; sorted labels give 0.4 to 0.9.
_HIGH = 0.3


class Alarm:
  """Warns once if the metric `client_drift` is high for two of its windows."""

  def __init__(self, algorithm: Mapping[str, Any]):
    self._algorithm = algorithm
    self._high_since: int | None = None
    self._has_warned = False

  def observe(self, step: int, line: Mapping[str, float]) -> None:
    """Takes the metrics of a log step."""
    value = line.get('client_drift', 0.0)
    if not value > _HIGH:
      self._high_since = None
    elif self._high_since is None:
      self._high_since = step
    elif step - self._high_since >= drift.WINDOW and not self._has_warned:
      self._has_warned = True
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

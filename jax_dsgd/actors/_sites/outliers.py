"""Finds a site whose own work stands out, where no replica can contradict it."""

from __future__ import annotations

import collections
import logging
from collections.abc import Mapping

from jax_dsgd.actors._sites.site import Report

_LOG = logging.getLogger('jax_dsgd.actors')
_GRADIENT_RATIO = 10
_STEPS = 20  # in a row, before a site is named for its gradients
_DRIFT_RATIO = 5
_LEAST_DRIFT = 0.25  # of a leaf's norm


class Outliers:
  """Compares the reports of the segments in which all members have taken steps."""

  def __init__(self):
    self._steps: collections.Counter[int] = collections.Counter()
    self._drifts: dict[int, float] = {}  # by site, in the last round

  def runaway(self, reports: Mapping[int, Report]) -> int | None:
    """Returns a site that has moved far more than all others, and than in its last round."""
    drifts = {index: x.drift[0] for index, x in reports.items()}
    *others, index = sorted(drifts, key=drifts.__getitem__)
    before = self._drifts.get(index)
    if reports[index].starts_round:
      self._drifts = drifts
    if len(others) < 2 or not before:
      return None
    usual = max(before, drifts[others[-1]])
    limit = max(_DRIFT_RATIO * usual, _LEAST_DRIFT * reports[index].drift[1])
    return index if drifts[index] > limit else None

  def forget(self, index: int) -> None:
    """Notes that a site is lost. With new moments, its successor takes larger steps."""
    self._drifts.pop(index, None)

  def warn_of_gradients(self, reports: Mapping[int, Report]) -> None:
    """Warns once of a site whose gradients stay far larger than those of all others."""
    losses = {k: max(map(abs, x.losses.values())) for k, x in reports.items()}
    for index, report in reports.items():
      others = reports.keys() - {index}
      norm = max((reports[x].gradient_norm for x in others), default=0)
      if not norm or self._steps[index] >= _STEPS:
        continue
      # Harder data have larger gradients too, but with a higher loss.
      harder = losses[index] / (max(losses[x] for x in others) or 1)
      ratio = report.gradient_norm / norm
      self._steps[index] += len(report.losses)
      if not ratio > _GRADIENT_RATIO * min(max(harder, 1), _GRADIENT_RATIO):
        self._steps[index] = 0
      elif self._steps[index] >= _STEPS:
        text = (
          "site %d keeps computing gradients %.3g times as large as any other's"
        )
        _LOG.warning(f'{text}; check its device and its data', index, ratio)

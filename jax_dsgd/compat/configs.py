"""The config values of earlier releases, in today's terms."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

_RUNTIMES = {'simulate': 'emulate', 'spread': 'emulate_on_mesh'}


def upgrade(settings: Mapping[str, Any]) -> dict[str, Any]:
  """Returns a config with today's names, without a warning. The argument does not change."""
  upgraded = dict(settings)
  if str(settings.get('runtime')) in _RUNTIMES:
    upgraded['runtime'] = _RUNTIMES[settings['runtime']]
  return upgraded

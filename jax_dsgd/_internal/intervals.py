"""The steps at which a run logs, evaluates, saves and refreshes its mean model.

A `config` here is any mapping with `steps`, `log_every`, `eval_every` and
`checkpoint_every`, and perhaps `keep_every`.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

REFRESH = 8  # the default steps between two means of the workers' models


def spans(config: Mapping[str, Any], start: int) -> Iterator[tuple[int, int]]:
  """Cuts the steps after `start` wherever a log step, an evaluation or a checkpoint is due.

  >>> config = {'steps': 10, 'log_every': 4, 'eval_every': 6, 'checkpoint_every': 100}
  >>> list(spans(config, 0))
  [(0, 4), (4, 6), (6, 8), (8, 10)]
  """
  names = 'log_every', 'eval_every', 'checkpoint_every', 'keep_every'
  periods = [*filter(None, map(config.get, names))]
  while start < config['steps']:
    end = min(
      config['steps'], *((start // period + 1) * period for period in periods)
    )
    yield start, end
    start = end


def is_due(step: int, period: str, config: Mapping[str, Any]) -> bool:
  """Whether a step ends the period of this name, or the run."""
  return step % config[period] == 0 or step == config['steps']

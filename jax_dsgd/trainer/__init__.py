"""Runs configs: data, models, checkpoints, metrics and reports.

It needs the extra `experiments`. It defines no flags, so it works in notebooks
and beside the flags of your own program.

>>> from jax_dsgd import trainer
>>> config = trainer.load_config('digits:topk', {'steps': 50})
>>> config.algorithm.name, config.steps
('topk_sgd', 50)

`trainer.run(config, 'runs/topk')` then trains, or resumes.
"""

import importlib
from typing import TYPE_CHECKING, Any

from jax_dsgd.trainer import extras
from jax_dsgd.trainer.config.errors import ConfigError, StoppedError

if TYPE_CHECKING:
  from jax_dsgd.trainer.config.loading import load_config
  from jax_dsgd.trainer.exporting import export, load_params
  from jax_dsgd.trainer.training import run

__all__ = (
  'ConfigError',
  'StoppedError',
  'export',
  'load_config',
  'load_params',
  'run',
)

# Imported on first use, so that `jax-dsgd --help` works without the extra.
_LAZY = {
  'export': 'exporting',
  'load_params': 'exporting',
  'load_config': 'config.loading',
  'run': 'training',
}


def __getattr__(name: str) -> Any:
  if name not in _LAZY:
    raise AttributeError(f'module {__name__!r} has no attribute {name!r}')
  extras.require('experiments')
  module = importlib.import_module(f'{__name__}.{_LAZY[name]}')
  return getattr(module, name)

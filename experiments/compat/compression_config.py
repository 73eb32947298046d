"""`configs/compression.py` of release 60c01fe: `shakespeare` with more steps and test data."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from jax_dsgd.trainer.config import base, loading

_METHODS = ('allreduce', 'topk', 'powersgd', 'ef_sign', 'cd_adam')


def get_config(variant: str = 'topk') -> Any:
  """Returns the config of a method, or of `smoke`."""
  longer = {
    'steps': 3000,
    'eval_every': 1000,
    'dataset': {'name': 'shakespeare', 'sequence_length': 32, 'roles': 32},
  }
  config = loading.load_config(f'shakespeare:{variant}')
  config.checkpoint_every = 1000
  variants = {**dict.fromkeys(_METHODS, longer), 'smoke': {}}
  return base.select(config, variants, variant)


def sweep(add: Callable[..., None]) -> None:
  """Runs dense training, then every other method."""
  for variant in _METHODS:
    add(variant=variant)

"""What config files are written with: the defaults, variants and schedules.

`schema` has the fields. A nested dict with a `name` is an object: a function and
its keyword arguments, see `assembly.names`.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import ml_collections

from jax_dsgd._internal import checks
from jax_dsgd.trainer.config import errors, schema

# The methods that compress updates
METHODS = (
  'compression',
  'error_feedback',
  'sign_momentum',
  'gossip',
  'local_steps',
)
# All six methods, and the variants that run them
CALLS = (*METHODS, 'quantized_all_reduce')
# The data and the model of small runs on text, for the tests
SMALL_TEXT = {
  'dataset': {'name': 'shakespeare', 'sequence_length': 16, 'roles': 8},
  'model': {'name': 'transformer', 'width': 8, 'depth': 1, 'heads': 2},
}


def get_base() -> ml_collections.ConfigDict:
  """Returns a small run with every field: synchronous SGD on handwritten digits."""
  config = ml_collections.ConfigDict(schema.defaults(schema.FIELDS))
  config.clients = config.get_oneway_ref('workers')
  config.lock()
  # An object takes any argument of the function that it names.
  for value in config.values():
    if isinstance(value, ml_collections.ConfigDict):
      value.unlock()
  return config


def rounds(
  count: int, *, every: int, period: int, **fields: Any
) -> dict[str, Any]:
  """Returns the fields of a run of `count` rounds that is evaluated `every` few rounds.

  >>> rounds(60, every=5, period=20)['eval_every']
  100
  """
  interval = every * period
  return {
    'steps': count * period,
    'log_every': interval,
    'eval_every': interval,
    'checkpoint_every': count * period,
    **fields,
  }


def select(
  config: ml_collections.ConfigDict,
  variants: Mapping[str, Mapping[str, Any]],
  variant: str,
) -> ml_collections.ConfigDict:
  """Returns the config with the fields of one of its variants.

  Raises:
    ConfigError: an unknown variant.

  >>> select(get_base(), {'short': {'steps': 3}}, 'short').steps
  3
  """
  try:
    checks.choice("the config's variant", variant, variants)
  except ValueError as error:
    raise errors.VariantError(str(error), tuple(variants)) from error
  for field, value in variants[variant].items():
    config[field] = value
  return config


def decaying(config: ml_collections.ConfigDict, rate: float) -> dict[str, Any]:
  """Returns a cosine schedule that decays from a rate to 0 over all steps of the run.

  >>> decaying(get_base(), 0.1)['init_value']
  0.1
  """
  steps = config.get_ref('steps')
  return {
    'name': 'cosine_decay_schedule',
    'init_value': rate,
    'decay_steps': steps,
  }


def methods(optimizer: Mapping[str, Any]) -> dict[str, dict[str, Any]]:
  """Returns a variant for each of the `CALLS` around an optimizer.

  >>> methods({'name': 'adamw', 'learning_rate': 0.1})['gossip']
  {'algorithm': {'name': 'gossip', 'optimizer': {'name': 'adamw', 'learning_rate': 0.1}}}
  """
  return {
    name: {'algorithm': {'name': name, 'optimizer': dict(optimizer)}}
    for name in CALLS
  }

"""The learning rates of a config whose schedules count training steps."""

from __future__ import annotations

import contextlib
import copy
import inspect
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import jax
import numpy as np
from absl import logging

from jax_dsgd.trainer.assembly import names
from jax_dsgd.trainer.config import errors

_LENGTHS = ('decay_steps', 'transition_steps')
_MOST_POINTS = 2**16


def following_steps(settings: Mapping[str, Any]) -> dict[str, Any]:
  """Returns `config.algorithm` with `config.steps` for each length that a schedule leaves out.

  >>> rate = {'name': 'cosine_decay_schedule', 'init_value': 0.1}
  >>> algorithm = {'name': 'allreduce_sgd', 'learning_rate': rate}
  >>> following_steps({'algorithm': algorithm, 'steps': 7})['learning_rate']['decay_steps']
  7
  """
  algorithm = copy.deepcopy(settings['algorithm'])
  for _, rate in _rates(algorithm):
    known = names.candidates('learning_rate')
    if isinstance(rate, dict) and rate['name'] in known:
      parameters = inspect.signature(known[rate['name']]).parameters
      for length in parameters.keys() & _LENGTHS:
        rate.setdefault(length, settings['steps'])
  return algorithm


def warn(
  settings: Mapping[str, Any], start: int, earlier: Mapping[str, Any] | None
) -> None:
  """Logs a learning rate that ends at 0, and one that differs from that of the checkpoint.

  Args:
    settings: the config of the run.
    start: the step at which it starts.
    earlier: the config that its workdir has.
  """
  steps = settings['steps']
  before = dict(_rates(following_steps(earlier))) if start and earlier else {}
  stride = 1 + (steps - start) // _MOST_POINTS
  counts = np.arange(start, steps, stride)
  for field, rate in _rates(following_steps(settings)) if counts.size else ():
    # A schedule of the user's may need arguments of the run, and JSON changes integer keys.
    with contextlib.suppress(errors.ConfigError, TypeError):
      values = values_at(rate, counts)
      zeros = np.argmax(values[::-1] != 0) if values.any() else len(values)
      # In float32, a long cosine decay reaches 0 slightly early.
      if zeros == len(values) or zeros > 1 + len(values) // 100:
        logging.warning(
          '%s is 0 from step %d of %d on, so these steps train nothing; to change the schedule '
          'of a run, add --config.new_schedule',
          field,
          counts[-zeros],
          steps,
        )
      if before.get(field, rate) != rate:
        old = values_at(before[field], counts[:1])[0]
        if old != values[0]:
          logging.warning(
            '%s changes from %.3g to %.3g at step %d',
            field,
            old,
            values[0],
            start,
          )


def metric(settings: Mapping[str, Any]) -> Callable[[int], dict[str, float]]:
  """Returns the metric `learning_rate` by step: the outermost one of the config, if any."""
  _, rate = next(_rates(following_steps(settings)), ('', None))
  if isinstance(rate, int | float):
    return lambda step: {'learning_rate': float(rate)}
  # With these, each worker is at a step of its own.
  is_uneven = settings['cluster'] or settings['feed']['name'] == 'drawn_clients'
  if rate and not is_uneven:
    # A schedule of the user's may need arguments of the run.
    with contextlib.suppress(errors.ConfigError, TypeError):
      built = names.construct('learning_rate', rate, field='', context={})
      schedule = jax.jit(built).lower(0).compile()
      return lambda step: {'learning_rate': float(schedule(step))}
  return lambda step: {}


def rate_field(settings: Mapping[str, Any]) -> str:
  """Returns the field of the config's learning rate, for a message."""
  specs = names.objects(settings['algorithm'], 'config.algorithm')
  fields = (f'{x}.learning_rate' for x, y in specs if 'learning_rate' in y)
  return next(fields, 'the learning rate')


def _rates(algorithm: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
  """Yields the learning rates by their fields. Outer optimizers and servers have other clocks."""
  if algorithm['name'] in names.candidates('server'):
    return
  for field, spec in names.objects(algorithm, 'config.algorithm'):
    is_outer = 'outer' in field.split('.')
    if not is_outer and isinstance(
      spec.get('learning_rate'), dict | float | int
    ):
      yield f'{field}.learning_rate', spec['learning_rate']


def values_at(rate: Any, counts: np.ndarray) -> np.ndarray:
  """Returns a config's learning rate, a number or a schedule, at these steps."""
  if not isinstance(rate, Mapping):
    return np.full(counts.shape, rate)
  schedule = names.construct('learning_rate', rate, field='', context={})
  return np.asarray(jax.jit(jax.vmap(schedule))(counts))

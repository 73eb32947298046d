"""Lets runs that differ only in their learning rate share one compiled step."""

from __future__ import annotations

import contextlib
import contextvars
import copy
from collections.abc import Iterator, Mapping
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from absl import logging

from jax_dsgd.trainer.assembly import build, schedules
from jax_dsgd.trainer.engines import steps

# The keys of the learning rate in the config, and the last trial's config and step
_SEARCH = contextvars.ContextVar[Any]('search', default=None)


@contextlib.contextmanager
def varying(field: str) -> Iterator[None]:
  """Makes the learning rate that has this dotted field an argument of the compiled step."""
  token = _SEARCH.set((field.partition('.learning_rate')[0].split('.'), {}))
  try:
    yield
  finally:
    _SEARCH.reset(token)


def chunk_and_rate(experiment: build.Experiment, *args: Any) -> tuple[Any, Any]:
  """Returns `steps.chunk_function`, traced on shapes, and its further arguments."""
  if search := _SEARCH.get():
    try:
      chunk, rate = _shared(experiment, *search)
      chunk.eval_shape(*args, rate)
      return chunk, (rate,)
    except Exception as error:  # A method may need a Python float.
      logging.debug('this trial compiles its own step: %.100r', error)
  chunk = steps.chunk_function(experiment)
  chunk.eval_shape(*args)
  return chunk, ()


def _shared(
  experiment: build.Experiment, keys: list[str], last: dict[str, Any]
) -> tuple[Any, Any]:
  """Returns the step, which is the `last` one if only the learning rate differs, and that rate."""
  spec = config = copy.deepcopy(experiment.config)
  for key in keys:
    spec = spec[key]
  rate = spec.pop('learning_rate')

  def chunk(rows, fed, words, count, frozen, rate):
    def schedule(count):
      return jnp.take(rate, count, mode='clip')

    spec['learning_rate'] = schedule if rate.ndim else rate
    method = experiment.build_method(config)
    del spec['learning_rate']
    trial = experiment._replace(
      tx=method.tx, gradient_point=method.gradient_point
    )
    run = steps.chunk_function(trial).__wrapped__
    return run(rows, fed, words, count, frozen)

  if last.get('config') != config:
    shardings = None, experiment.workers.replicated
    last['chunk'] = jax.jit(chunk, donate_argnums=0, out_shardings=shardings)
    last['config'] = config
  if not isinstance(rate, Mapping):
    return last['chunk'], float(rate)
  # Optax's schedules branch on their arguments, so the step gets a table of values.
  counts = np.append(np.arange(config['steps'] + 2**16), 2**30)
  table = schedules.values_at(rate, counts)
  if table[-1] != table[-2]:
    raise ValueError('its schedule changes long after the last step')
  return last['chunk'], table

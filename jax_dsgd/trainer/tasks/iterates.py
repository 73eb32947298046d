"""The average that a schedule-free optimizer has for evaluation.

Its parameters are only the point of its gradients, between that average and its last
iterate z. The state is found by the names of its leaves, which checkpoints have too.
"""

from __future__ import annotations

import collections
import functools
import types
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Any

import jax
import numpy as np
import optax
from absl import logging

from jax_dsgd._internal import leaves
from jax_dsgd._internal.leaves import PyTree

_Read = Callable[[], np.ndarray]
_MARK = 'max_lr'  # A field of its state


def needs_state(state: PyTree) -> bool:
  """Whether `evaluated` reads this state."""
  return any(_iterates(leaves.by_name(state)))


def has_averages(rows: Mapping[str, PyTree]) -> bool:
  """Whether each iterate in the rows' `state` is the only one of a whole leaf of their `params`."""
  held, trained = leaves.by_name(rows['state']), leaves.by_name(rows['params'])
  found = [(name, held[z].shape) for name, z, _ in _iterates(held)]
  whole = {(name, x.shape) for name, x in trained.items()}
  return len(whole.intersection(found)) == len(found)


def evaluated(params: PyTree, state: PyTree) -> PyTree:
  """Returns the model of one worker; with other optimizers, its parameters."""
  held = leaves.by_name(state)
  trained = leaves.by_name(params)
  averages = {}
  for name, z, b1 in _of_parameters(held, trained):
    if held[z].shape == trained[name].shape:
      averages[name] = _average(trained[name], held[z], held[b1])
    else:
      _warn_of_no_average(name)
  if not averages:
    return params
  return jax.tree.structure(params).unflatten((trained | averages).values())


def of_checkpoint(
  params: Mapping[str, _Read], state: Mapping[str, _Read]
) -> dict[str, _Read]:
  """Like `evaluated`, for the readers of rows."""

  def read(name: str, z: str, b1: str) -> np.ndarray:
    rows, iterates = params[name](), state[z]()
    if rows.shape != iterates.shape:
      _warn_of_no_average(name)
      return rows
    return _average(
      rows, iterates, state[b1]().reshape(-1, *[1] * (rows.ndim - 1))
    )

  found = _of_parameters(state, params)
  return {**params, **{x[0]: functools.partial(read, *x) for x in found}}


def _of_parameters(
  state: Collection[str], params: Collection[str]
) -> Iterator[tuple[str, str, str]]:
  """Yields those of `_iterates` that are the only iterate of a parameter."""
  found = list(_iterates(state))
  counts = collections.Counter(name for name, _, _ in found)
  for name, z, b1 in found:
    if name in params and counts[name] == 1:
      yield name, z, b1
    else:
      _warn_of_no_average(name)


def _warn_of_no_average(name: str) -> None:
  logging.warning(
    '%s is the point of its gradients, not the average: that needs one schedule-free '
    'optimizer, which gets whole leaves of the model',
    name,
  )


def _average(y: Any, z: Any, b1: Any) -> Any:
  state: Any = types.SimpleNamespace(z=z, b1=b1)
  average: Any = optax.contrib.schedule_free_eval_params(state, y)
  return average.astype(y.dtype)


def _iterates(names: Collection[str]) -> Iterator[tuple[str, str, str]]:
  """Yields the name of each parameter with an iterate, that of the iterate, and that of b1."""
  for mark in names:
    prefix = mark.removesuffix(_MARK)
    if prefix != mark and f'{prefix}b1' in names:
      below = f'{prefix}z/'
      for name in names:
        if f'{name}/'.startswith(below):
          yield name[len(below) :], name, f'{prefix}b1'

"""Data sets from arrays, for functions of your own.

A config names such a function as `'my_package.data:wine'`.
"""

from __future__ import annotations

import dataclasses
from typing import Any

import numpy as np

from jax_dsgd.trainer.data import datasets

__all__ = ('from_arrays', 'standardized')


def from_arrays(
  inputs: Any,
  targets: Any,
  *,
  test: tuple[Any, Any] | None = None,
  clients: Any = None,
  name: str = 'arrays',
  regression: bool = False,
  test_fraction: float = 0.2,
  seed: int = 0,
) -> datasets.Dataset:
  """Returns a data set of your arrays.

  Args:
    inputs: features [N, ...]; or tokens [N, T], if the targets are too.
    targets: [N], floats for regression, or classes: integers or strings, which
      are numbered in sorted order. Or [N, T], the next token at each position.
    test: inputs and targets for testing; None to hold out random examples.
    clients: [N], whose example each one is, for the split `by_client`; None if
      there are no clients.
    name: the name of the data set in figures and messages.
    regression: whether integer targets are values, not classes.
    test_fraction: the fraction of examples that is held out, in (0, 1).
    seed: the seed of their choice.

  Raises:
    ValueError: arrays that do not fit together, or numbers that are not finite.

  >>> data = from_arrays([[1], [2], [3]], ['no', 'yes', 'no'], test=([[4]], ['yes']))
  >>> data.targets.tolist(), data.test_targets.tolist(), data.outputs
  ([0, 1, 0], [1], 2)
  """
  x = np.asarray(inputs)
  y = np.asarray(targets)
  owners = np.zeros(len(x), int) if clients is None else np.asarray(clients)
  if not len(x) == len(y) == len(owners):
    raise ValueError(
      f'{name}: inputs, targets and clients must be equally many, '
      f'got {len(x)}, {len(y)} and {len(owners)}'
    )

  # The test set: the user's, or random examples.
  if test is None:
    held_out = _held_out(name, len(x), test_fraction, seed)
    test_x = x[held_out]
    test_y = y[held_out]
    x = x[~held_out]
    y = y[~held_out]
    owners = owners[~held_out]
  else:
    test_x = np.asarray(test[0])
    test_y = np.asarray(test[1])
    if x.shape[1:] != test_x.shape[1:] or len(test_x) != len(test_y):
      raise ValueError(
        f'{name}: test must be like inputs {x.shape} and targets {y.shape}, '
        f'got {test_x.shape} and {test_y.shape}'
      )

  # What the targets are: tokens, classes, or values.
  kind: Any = np.float32
  outputs = 1
  if y.ndim == 2:
    kind = np.int32
    outputs = 1 + int(max(tokens.max() for tokens in (x, y, test_x, test_y)))
  elif not regression and not np.issubdtype(y.dtype, np.floating):
    classes = np.unique(np.concatenate([y, test_y]))
    outputs = len(classes)
    y = np.searchsorted(classes, y).astype(np.int32)
    test_y = np.searchsorted(classes, test_y).astype(np.int32)
  target_kind = np.int32 if outputs > 1 else np.float32
  names, client = np.unique(owners, return_inverse=True)
  return datasets.Dataset(
    name=name,
    inputs=_numbers(f'{name}: inputs', x, kind),
    targets=_numbers(f'{name}: targets', y, target_kind),
    test_inputs=_numbers(f'{name}: test inputs', test_x, kind),
    test_targets=_numbers(f'{name}: test targets', test_y, target_kind),
    outputs=outputs,
    clients=client.astype(np.int32),
    client_names=tuple(map(str, names)),
  )


def standardized(dataset: datasets.Dataset) -> datasets.Dataset:
  """Scales each feature to mean 0 and standard deviation 1 over the training set.

  Tokens stay as they are, and features that are constant become 0.

  >>> data = from_arrays([[1, 5], [3, 5]], [0, 1], test=([[5, 5]], [1]))
  >>> standardized(data).inputs.tolist(), standardized(data).test_inputs.tolist()
  ([[-1.0, 0.0], [1.0, 0.0]], [[3.0, 0.0]])
  """
  if not np.issubdtype(dataset.inputs.dtype, np.floating):
    return dataset
  mean = dataset.inputs.mean(0, dtype=np.float64)
  deviation = dataset.inputs.std(0, dtype=np.float64)
  scale = np.where(deviation > 1e-6 * np.abs(mean), deviation, np.inf)
  return dataclasses.replace(
    dataset,
    inputs=((dataset.inputs - mean) / scale).astype(np.float32),
    test_inputs=((dataset.test_inputs - mean) / scale).astype(np.float32),
  )


def _held_out(name: str, count: int, fraction: float, seed: int) -> np.ndarray:
  """Returns which examples are for testing, [count] booleans."""
  size = round(fraction * count)
  if not 0 < size < count:
    raise ValueError(
      f'{name}: test_fraction must leave examples in both sets, '
      f'got {fraction} of {count}'
    )
  held_out = np.zeros(count, bool)
  held_out[np.random.default_rng(seed).permutation(count)[:size]] = True
  return held_out


def _numbers(where: str, array: np.ndarray, kind: Any) -> np.ndarray:
  if not np.issubdtype(array.dtype, np.number) and array.dtype != bool:
    raise ValueError(f'{where} must be numbers, got {array.dtype}')
  bad = np.argwhere(~np.isfinite(array))
  if bad.size:
    raise ValueError(
      f'{where} must be finite, got {array[tuple(bad[0])]} in example {bad[0][0]}'
    )
  return np.ascontiguousarray(array, kind)

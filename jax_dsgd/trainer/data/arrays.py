"""Data sets from arrays, for functions of your own.

A config names such a function as `'my_package.data:wine'`.
"""

from __future__ import annotations

import dataclasses
from typing import Any

import numpy as np

from jax_dsgd._internal import checks
from jax_dsgd.trainer.data import datasets, versions

__all__ = ('from_arrays', 'standardized')


def from_arrays(
  inputs: Any,
  targets: Any,
  *,
  test: tuple[Any, Any] | None = None,
  clients: Any = None,
  name: str = 'arrays',
  regression: bool | None = None,
  test_fraction: float = 0.2,
  seed: int = 0,
) -> datasets.Dataset:
  """Returns a data set of your arrays.

  Args:
    inputs: features [N, ...]; or tokens [N, T], if the targets are too.
    targets: [N], floats for regression, or classes: integers or strings, which
      are numbered in sorted order. Or [N, T], the next token at each position,
      or -100 to mask it. A column [N, 1] and one-hot classes [N, K] count as
      [N]. Other targets [N, K] are several labels if they are 0 or 1, and else vectors. Beside
      inputs that are whole numbers, labels must be booleans, and whole vectors need `regression`.
    test: inputs and targets for testing; None to hold out random examples.
    clients: [N], whose example each one is, for the split `by_client`; None if
      there are no clients.
    name: the name of the data set in figures and messages.
    regression: whether integer targets and one-hot rows are values, not classes. By default
      they are classes, but many scattered integers raise `ValueError`.
    test_fraction: the fraction of examples that is held out, in (0, 1).
    seed: the seed of their choice.

  Raises:
    ValueError: arrays that do not fit together, numbers that are not finite, or
      negative token ids.

  >>> data = from_arrays([[1], [2], [3]], ['no', 'yes', 'no'], test=([[4]], ['yes']))
  >>> data.targets.tolist(), data.test_targets.tolist(), data.outputs
  ([0, 1, 0], [1], 2)
  """
  x = np.asarray(inputs)
  y = _targets(name, x, np.asarray(targets), regression)
  owners = np.zeros(len(x), int) if clients is None else np.asarray(clients)
  if not len(x) == len(y) == len(owners):
    raise ValueError(
      f'{name}: inputs, targets and clients must be equally many, '
      f'got {len(x)}, {len(y)} and {len(owners)}'
    )

  # The test set: the user's, or random examples.
  if test is None:
    held_out = _held_out(name, len(x), test_fraction, seed)
    test_x, test_y = (z[held_out] for z in (x, y))
    x, y, owners = (z[~held_out] for z in (x, y, owners))
  else:
    test_x = np.asarray(test[0])
    test_y = _targets(f'{name}: test', test_x, np.asarray(test[1]), regression)
    alike = x.shape[1:] == test_x.shape[1:] and y.ndim == test_y.ndim
    if not alike or len(test_x) != len(test_y):
      raise ValueError(
        f'{name}: test must be like inputs {x.shape} and targets {y.shape}, '
        f'got {test_x.shape} and {test_y.shape}'
      )

  # What the targets are: tokens, classes, or values.
  kind: Any = np.float32
  outputs = 1
  classes = ()
  is_vector = y.ndim == 2 and not _are_tokens(x, y, regression)
  if is_vector:
    outputs = y.shape[1]
    classes = () if regression or (y != (y == 1)).any() else range(outputs)
  elif y.ndim == 2:
    kind = np.int32
    outputs = 1 + int(max(tokens.max() for tokens in (x, y, test_x, test_y)))
  elif not regression and not np.issubdtype(y.dtype, np.floating):
    classes = np.unique(np.concatenate([y, test_y]))
    outputs = len(classes)
    if regression is None and versions.current() > 2:
      _refuse_values(name, classes, len(y))
    y = np.searchsorted(classes, y).astype(np.int32)
    test_y = np.searchsorted(classes, test_y).astype(np.int32)
  target_kind = np.int32 if outputs > 1 and not is_vector else np.float32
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
    classes=tuple(map(str, classes)),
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
  return scaled(dataset, mean, scale)


def scaled(
  dataset: datasets.Dataset, mean: np.ndarray, scale: np.ndarray
) -> datasets.Dataset:
  """Subtracts a mean from the features, and divides them by a scale."""
  return dataclasses.replace(
    dataset,
    scaling=(mean, scale),
    inputs=((dataset.inputs - mean) / scale).astype(np.float32),
    test_inputs=((dataset.test_inputs - mean) / scale).astype(np.float32),
  )


def is_whole(array: np.ndarray) -> bool:
  """Tells whether all entries are integers, whatever their dtype."""
  if array.dtype.kind == 'f':
    in_range = np.abs(array) < np.float64(2**63)
    return bool(np.all(in_range & (array == np.round(array))))
  return array.dtype.kind in 'biu'


def _refuse_values(name: str, classes: np.ndarray, examples: int) -> None:
  is_many = len(classes) > max(20, min(100, examples // 2))
  if (
    is_many
    and classes.dtype.kind in 'iu'
    and np.ptp(classes) > 1.1 * len(classes)
  ):
    raise ValueError(
      f'{name}: the whole numbers from {classes[0]:,} to {classes[-1]:,} would be '
      f'{len(classes):,} classes: set regression=True or regression=False'
    )


def _are_tokens(x: np.ndarray, y: np.ndarray, regression: bool | None) -> bool:
  is_other = regression or (y.dtype == bool and x.shape != y.shape)
  return not is_other and is_whole(y) and is_whole(x)


def _targets(
  name: str, x: np.ndarray, y: np.ndarray, regression: bool | None
) -> np.ndarray:
  """Returns a column and one-hot classes as [N], and checks tokens."""
  if not x.ndim or not y.ndim or not x.size:
    raise ValueError(
      f'{name}: inputs and targets must hold examples, got shapes {x.shape} and {y.shape}'
    )
  if y.ndim != 2:
    return y
  may_be_tokens = _are_tokens(x, y, regression)
  if may_be_tokens and x.shape == y.shape:
    return _tokens(name, x, y)
  if y.shape[1] == 1:
    return y[:, 0]
  if not regression and np.isin(y, (0, 1)).all() and (y.sum(1) == 1).all():
    return y.argmax(1)
  return _tokens(name, x, y) if may_be_tokens else y


def _tokens(name: str, x: np.ndarray, y: np.ndarray) -> np.ndarray:
  """Returns the targets, unless an id is negative, which would index from the end."""
  is_masked = y == datasets.MASKED
  checks.entries(f'{name}: inputs', x, x < 0, 'be a token id >= 0')
  rule = f'be a token id >= 0, or {datasets.MASKED} to mask it'
  checks.entries(f'{name}: targets', y, (y < 0) & ~is_masked, rule)
  if is_masked.all():
    raise ValueError(f'{name}: targets must not all be masked')
  return y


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
  if array.dtype.kind not in 'biuf':
    raise ValueError(f'{where} must be numbers, got {array.dtype}')
  with np.errstate(over='ignore', invalid='ignore'):
    result = np.ascontiguousarray(array, kind)
  bad = np.argwhere(
    result != array if kind == np.int32 else ~np.isfinite(result)
  )
  if bad.size:
    value = array[tuple(bad[0])]
    rule = f'fit in {result.dtype}' if np.isfinite(value) else 'be finite'
    raise ValueError(f'{where} must {rule}, got {value} in example {bad[0][0]}')
  return result

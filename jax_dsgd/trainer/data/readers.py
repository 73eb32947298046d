"""Data sets from your own files: `{'name': 'arrays', 'path': 'wine.csv'}` in a config."""

from __future__ import annotations

import csv
import os
from typing import Any

import numpy as np

from jax_dsgd.trainer.data import arrays as own_arrays
from jax_dsgd.trainer.data import datasets

__all__ = ('arrays',)

# The names of arrays in a file, and those that Keras gives them.
_KERAS = {
  'inputs': 'x_train',
  'targets': 'y_train',
  'test_inputs': 'x_test',
  'test_targets': 'y_test',
}


def arrays(
  path: str,
  *,
  target: str | int = -1,
  regression: bool = False,
  standardize: bool = True,
  test_fraction: float = 0.2,
  seed: int = 0,
) -> datasets.Dataset:
  """Reads a data set from an `.npz` or a `.csv` file.

  An `.npz` file has the arrays `inputs` and `targets`, or `x_train` and
  `y_train` as those of Keras. It may have `test_inputs` and `test_targets`
  (`x_test`, `y_test`), and `clients`; see `from_arrays`. A `.csv` file has one
  example per line: numbers, and a target. Its first line may hold names.

  Args:
    path: the file.
    target: the column of a `.csv` file to predict, by name or number. The
      default is the last one.
    regression: whether integer targets are values, not classes.
    standardize: whether to scale the features, see `standardized`.
    test_fraction: the fraction of examples that is held out for testing, if the
      file has no test set.
    seed: the seed of their choice.

  Raises:
    ValueError: a file of another kind, a missing array or column, or a cell
      that is not a number.
    FileNotFoundError: if there is no such file.
  """
  kind = os.path.splitext(path)[1]
  if kind not in ('.npz', '.csv'):
    raise ValueError(f'arrays: path must end in .npz or .csv, got {path!r}')
  if not os.path.isfile(path):
    raise FileNotFoundError(
      f'arrays: path must be a file that exists, got {path!r} in {os.getcwd()}'
    )
  content = _read_npz(path) if kind == '.npz' else _read_csv(path, target)
  dataset = own_arrays.from_arrays(
    **content,
    name=os.path.basename(path),
    regression=regression,
    test_fraction=test_fraction,
    seed=seed,
  )
  return own_arrays.standardized(dataset) if standardize else dataset


def _read_npz(path: str) -> dict[str, Any]:
  """Returns the arguments of `from_arrays` that a file holds."""
  with np.load(path) as file:
    found = {
      name: file[key]
      for name, keras in _KERAS.items()
      for key in (name, keras)
      if key in file
    }
    clients = file['clients'] if 'clients' in file else None
    names = sorted(file)
  for name in ('inputs', 'targets'):
    if name not in found:
      raise ValueError(
        f'arrays: {path} must have the array {name!r}, got {names}'
      )
  test = found.get('test_inputs'), found.get('test_targets')
  return {
    'inputs': found['inputs'],
    'targets': found['targets'],
    'test': None if test[0] is None or test[1] is None else test,
    'clients': clients,
  }


def _read_csv(path: str, target: str | int) -> dict[str, Any]:
  """Returns the arguments of `from_arrays` that a file holds."""
  with open(path, encoding='utf-8-sig', newline='') as file:
    delimiter = max(',;\t', key=file.readline().count)
    file.seek(0)
    lines = [line for line in csv.reader(file, delimiter=delimiter) if line]
  if len(lines) < 2:
    raise ValueError(
      f'arrays: {path} must have several lines, got {len(lines)}'
    )

  # The first line holds names if it has no number.
  names = [str(i) for i in range(len(lines[0]))]
  if not any(_is_number(cell) for cell in lines[0]):
    names = [name.strip() for name in lines.pop(0)]
  column = names.index(target) if target in names else target
  if not isinstance(column, int) or not -len(names) <= column < len(names):
    raise ValueError(f'arrays: target must be one of {names}, got {target!r}')
  column %= len(names)

  inputs = []
  for number, line in enumerate(lines, start=1):
    if len(line) != len(names):
      raise ValueError(
        f'arrays: {path}: example {number} must have {len(names)} columns, got {len(line)}'
      )
    for i, (name, cell) in enumerate(zip(names, line, strict=True)):
      if i != column and not _is_number(cell):
        raise ValueError(
          f'arrays: {path}: column {name!r} of example {number} must be a number, got {cell!r}'
        )
    inputs.append([float(x) for i, x in enumerate(line) if i != column])
  return {
    'inputs': np.array(inputs),
    'targets': _parse([line[column].strip() for line in lines]),
  }


def _parse(cells: list[str]) -> np.ndarray:
  """Returns integers or floats if all cells are such numbers, else strings."""
  for kind in (int, float):
    try:
      return np.array([kind(cell) for cell in cells])
    except ValueError:
      continue
  return np.array(cells)


def _is_number(cell: str) -> bool:
  try:
    float(cell)
  except ValueError:
    return False
  return True

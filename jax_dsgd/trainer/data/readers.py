"""Data sets from your own files: `{'name': 'arrays', 'path': 'wine.csv'}` in a config."""

from __future__ import annotations

import dataclasses
import fnmatch
import functools
import math
import os
import pathlib
import re
import shlex
import sys
import zipfile
import zlib
from typing import IO, Any

import numpy as np

from jax_dsgd._internal import checks, paths
from jax_dsgd.trainer.data import arrays as own_arrays
from jax_dsgd.trainer.data import (
  compression,
  datasets,
  svmlight,
  tables,
  versions,
)

__all__ = ('arrays', 'libsvm')

_TABLES = ('.csv', '.tsv', '.txt', '.data', '.dat', '.parquet', '.pq')
_TABLES += ('.train', '.test', '.tra', '.tes', '.trn', '.tst')  # UCI's splits
# Delta Lake, Hudi and Iceberg keep the parts of earlier versions.
_LOG = re.compile(r'_delta_log/|\.hoodie/|metadata/.*\.metadata\.json')
_HIDDEN = re.compile(r'(^|/)(\.|_[^=/]*(/|$))')
_PARTITION = re.compile(r'(?<![^/])(?!split=)[^/=]+=[^/]*/')
_SPLIT = re.compile(r'(?<![a-z])(train|test|val|valid|validation|dev)(?![a-z])')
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
  regression: bool | None = None,
  standardize: bool = True,
  test_fraction: float = 0.2,
  seed: int = 0,
  **options: Any,
) -> datasets.Dataset:
  """Reads a data set from a table or an `.npz` file, and prints what it found.

  An `.npz` file has the arrays `inputs` and `targets`, or `x_train` and
  `y_train` as those of Keras. It may have `test_inputs` and `test_targets`
  (`x_test`, `y_test`), and `clients`; see `from_arrays`. A table (`.csv`,
  `.tsv`, `.txt`, `.data`, `.parquet`) has one example per row, and may be
  compressed. Columns of text are one-hot encoded, and an index is dropped.
  Other row numbers must be in `drop` or `features`.

  Args:
    path: the file, or a folder of Parquet parts, local or `gs://...`.
    target: the column of a table to predict, by name or by number from 0. The
      default is the last one.
    regression: whether targets that are whole numbers are values, not classes.
      By default `1` is a class and `1.0` a value.
    standardize: whether to scale the features, see `standardized`.
    test_fraction: the fraction of examples that is held out for testing, if the
      file has no test set.
    seed: the seed of their choice.
    **options: for tables. `features`, `drop` and `categorical` list columns.
      `missing='drop'` skips incomplete rows, and `skip_lines` the first lines.
      `header`, `delimiter` and `decimal` are detected unless they are set.

  Raises:
    ValueError: a file that is damaged, ambiguous or too large. The message
      names the place, and the option that resolves it.
    FileNotFoundError: if there is no such file.
  """
  file = paths.of(path)
  for key in options:
    known = [field.name for field in dataclasses.fields(tables.Options)]
    checks.choice(
      'an argument of arrays', key, [*(arrays.__kwdefaults__ or ()), *known]
    )
  if regression not in (True, False, None):
    raise ValueError(
      f'arrays: regression must be True, False or None, got {regression!r}'
    )
  try:
    if file.suffix.lower() != '.npz':
      inputs, targets, notes, names = tables.read_named(
        _table(path), tables.Options(**options), target, regression
      )
      found = {'inputs': inputs, 'targets': targets}
      versions.note_table()
    elif others := [x for x in options if x != 'version']:
      raise ValueError(f'only tables take {", ".join(others)}')
    else:
      with _file('arrays', path).open('rb') as stream:
        found, notes = _read_npz(stream)
      names = {}
  except ValueError as error:
    raise ValueError(f'arrays: {path}: {error}') from None

  labels = found.keys() & {'targets', 'test_targets'}
  if regression is False and all(own_arrays.is_whole(found[x]) for x in labels):
    found |= {x: found[x].astype(np.int64) for x in labels}
  has_test = 'test_inputs' in found and 'test_targets' in found
  with versions.reading(options.get('version')):
    dataset = own_arrays.from_arrays(
      found['inputs'],
      found['targets'],
      test=(found['test_inputs'], found['test_targets']) if has_test else None,
      clients=found.get('clients'),
      name=file.name,
      regression=regression,
      test_fraction=test_fraction,
      seed=seed,
    )
  dataset = dataclasses.replace(dataset, **names)
  if has_test:
    notes += _unseen_classes(dataset, found['targets'], found['test_targets'])
  print_once('; '.join([f'{path}: {_describe(dataset)}', *notes]))
  return own_arrays.standardized(dataset) if standardize else dataset


def libsvm(
  path: str,
  *,
  test_path: str = '',
  regression: bool | None = None,
  test_fraction: float = 0.2,
  seed: int = 0,
  version: int | None = None,
) -> datasets.Dataset:
  """Reads a file in the format of LIBSVM, and prints what it found.

  A line is `label index:value ...`. The features become dense, and are not scaled.

  Args:
    path: the file, local or `gs://...`. It may be compressed.
    test_path: the file of the test set; '' to hold out random examples.
    regression: whether labels are values, also if all are whole numbers; see `from_arrays`.
    test_fraction: the fraction of examples that is held out without `test_path`.
    seed: the seed of their choice.
    version: set by the trainer, so that a stored run keeps the reader that it began with.

  Raises:
    ValueError: a file that is damaged or too large; the message names the line.
    FileNotFoundError: if there is no such file.
  """
  matrices, labels = [], []
  for name in (path, test_path) if test_path else (path,):
    with _file('libsvm', name).open('rb') as stream:
      try:
        matrix, values = svmlight.read(stream)
      except ValueError as error:
        raise ValueError(f'libsvm: {name}: {error}') from None
    matrices.append(matrix)
    labels.append(values)
  inputs, indices = svmlight.dense(matrices)
  if not regression and all(map(own_arrays.is_whole, labels)):
    labels = [x.astype(np.int64) for x in labels]
  with versions.reading(version):
    dataset = own_arrays.from_arrays(
      inputs[0],
      labels[0],
      test=(inputs[1], labels[1]) if test_path else None,
      name=paths.of(path).name,
      regression=regression,
      test_fraction=test_fraction,
      seed=seed,
    )
  notes = _unseen_classes(dataset, *labels) if test_path else []
  print_once('; '.join([f'{path}: {_describe(dataset)}', *notes]))
  columns = (*(('index', i) for i in indices), ('label',))
  return dataclasses.replace(dataset, columns=columns)


def parquet_parts(path: pathlib.Path) -> dict[str, pathlib.Path]:
  """Returns the files of a folder or pattern by name, with `part.2` before `part.10`."""
  folder, pattern = (path, '*') if path.is_dir() else (path.parent, path.name)
  names = list(paths.files(folder)) if '*' in pattern else []
  if any(map(_LOG.search, names)):
    raise ValueError('a versioned table may hold deleted rows: export it first')
  names = [x for x in names if re.search(r'(?i)\.(parquet|parq|pq)$', x)]
  names = [x for x in fnmatch.filter(names, pattern) if not _HIDDEN.search(x)]
  # A partition such as env=dev is a column, unless another of its values is 'train'.
  has_train = any('train' in _SPLIT.findall(x) for x in names)
  plain = (x if has_train else _PARTITION.sub('', x) for x in names)
  if folder == path and len({tuple(_SPLIT.findall(x)) for x in plain}) > 1:
    example = shlex.quote(f'{path}/*train*')
    raise ValueError(f'select one split of the folder, as in {example}')
  names.sort(key=lambda x: re.sub(r'\d+', lambda n: n[0].zfill(20), x))
  return {x: folder / x for x in names}


def _table(path: str) -> bytes | dict[str, pathlib.Path]:
  """Returns the content of a file, or the parts of a folder or pattern."""
  file = paths.of(path)
  if (file.is_dir() or not file.exists()) and (parts := parquet_parts(file)):
    return {name: paths.with_data(x) for name, x in parts.items()}
  if not compression.plain_name(file.name).endswith(_TABLES):
    kinds = ', '.join(_TABLES)
    raise ValueError(
      f'path must end in .npz, {kinds}, or hold .parquet files, got {path!r}'
    )
  with _file('arrays', path).open('rb') as stream:
    return compression.whole(stream, 'the table', 6)


def _file(reader: str, path: str) -> pathlib.Path:
  file = paths.of(path)
  if not file.exists() or file.is_dir():
    folder = '' if paths.is_bucket(path) else f' in {os.getcwd()}'
    raise FileNotFoundError(
      f'{reader}: path must be a file that exists, got {path!r}{folder}'
    )
  return paths.with_data(file)


def _describe(dataset: datasets.Dataset) -> str:
  """Returns the numbers of examples and features, and the kind of target."""
  sizes = f'{len(dataset.inputs):,} training and {len(dataset.test_inputs):,} test examples'
  shape = ' x '.join(map(str, dataset.inputs.shape[1:])) or '1'
  if dataset.targets.ndim == 2 and dataset.targets.dtype.kind == 'f':
    kind = 'labels' if dataset.classes else 'values'
    return f'{sizes}, {shape} features, {dataset.outputs} {kind} each'
  if dataset.targets.ndim == 2:
    return f'{sizes}, {shape} tokens each, a vocabulary of {dataset.outputs:,}'
  kind = f'{dataset.outputs:,} classes'
  if dataset.outputs == 1:
    kind = 'regression'
    if own_arrays.is_whole(dataset.targets):
      kind += ' on whole numbers (regression=False makes them classes)'
  return f'{sizes}, {shape} feature{"" if shape == "1" else "s"}, {kind}'


def _unseen_classes(
  dataset: datasets.Dataset, *labels: np.ndarray
) -> list[str]:
  """Notes the classes that the test labels have and the training labels lack."""
  if dataset.outputs == 1 or dataset.targets.ndim == 2:
    return []
  train, test = (x.argmax(1) if x.size > len(x) else x for x in labels)
  unseen = np.setdiff1d(test, train).tolist()
  note = f'classes that occur only in the test set: {checks.brief(unseen)}'
  return [note] if unseen else []


@functools.cache
def print_once(line: str) -> None:
  """Prints a line to standard error once, since a sweep reads its data for every run."""
  print(line, file=sys.stderr, flush=True)


def _read_npz(stream: IO[bytes]) -> tuple[dict[str, np.ndarray], list[str]]:
  """Returns the arrays of a file by our names, and a note on those that are not used."""
  try:
    with zipfile.ZipFile(stream) as archive:
      members = {x.removesuffix('.npy'): x for x in archive.namelist()}
      keys = {
        name: key
        for name in (*_KERAS, 'clients')
        for key in (name, _KERAS.get(name, name))
        if key in members
      }
      for name in ('inputs', 'targets'):
        if name not in keys:
          raise ValueError(
            f'the file must have the array {name!r}, got {checks.brief(sorted(members))}'
          )
      if not {'test_inputs', 'test_targets'} <= keys.keys():
        keys = {x: key for x, key in keys.items() if not x.startswith('test_')}
      checks.fits_in_memory(
        'the arrays', sum(_nbytes(archive, members[x]) for x in keys.values())
      )
      size = sum(x.file_size for x in archive.infolist())
      compression.require_expansion(size, stream.seek(0, os.SEEK_END))
      found = {}
      for name, key in keys.items():
        with archive.open(members[key]) as member:
          found[name] = np.lib.format.read_array(member)
  except (zipfile.BadZipFile, zlib.error, EOFError) as error:
    raise ValueError(f'damaged, or not written by np.savez ({error})') from None
  unused = sorted(members.keys() - keys.values())
  return found, [f'not used: {checks.brief(unused)}'] if unused else []


def _nbytes(archive: zipfile.ZipFile, name: str) -> int:
  """Returns the bytes of an array and its float32 copy, from its header alone."""
  with archive.open(name) as member:
    if np.lib.format.read_magic(member) == (1, 0):
      shape, _, dtype = np.lib.format.read_array_header_1_0(member)
    else:
      shape, _, dtype = np.lib.format.read_array_header_2_0(member)
  if dtype.hasobject:
    raise ValueError(
      f'{name} holds Python objects: save it with .astype(float) or .astype(str)'
    )
  return math.prod(shape) * (dtype.itemsize + 4)

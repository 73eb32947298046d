"""Turns the columns of a CSV or Parquet file into features and targets."""

from __future__ import annotations

import collections
import dataclasses
import functools
import re
import unicodedata
from collections.abc import Sequence
from typing import Any

import numpy as np

from jax_dsgd._internal import checks
from jax_dsgd.trainer.data import arrays, cells, delimited, versions

MAX_CATEGORIES = 1000
# Spaces, invisible characters, HTML tags and terminal colors
_DECORATION = re.compile(
  r'[\s\xad\u200b-\u200f\ufeff]|</?[a-z]+>|\x1b\[[\d;]*m'
)
# The names of an index: those that only tools give, and those that data may have too
_INDEX = re.compile(r'__index_level_\d+__|__null_dask_index__')
_UNNAMED = re.compile(r'(Unnamed: 0(\.\d+)*)?')
_COUNTER = re.compile(r'index|level_[01]|row_nr|rowid|\.\.\.1')
_ID = re.compile(r'(?i:(.*[\W_])?id)|.*[a-z]I[dD]')

Columns = Sequence[str | int] | str | int


@dataclasses.dataclass(frozen=True)
class Options:
  """How to read a table; see `readers.arrays`."""

  features: Columns | None = None
  drop: Columns = ()
  categorical: Columns = ()
  missing: str = 'raise'
  header: bool | None = None
  delimiter: str | None = None
  decimal: str | None = None
  skip_lines: int = 0
  version: int = dataclasses.field(default_factory=versions.current)

  def __post_init__(self):
    checks.choice('missing', self.missing, ('raise', 'drop'))
    checks.choice('decimal', self.decimal, ('.', ',', None))
    checks.choice('delimiter', self.delimiter, (*',;\t|: ', None))
    checks.choice('version', self.version, versions.ALL)
    checks.integer('skip_lines', self.skip_lines, at_least=0)
    if self.header is not None:
      checks.instance('header', self.header, bool, 'True, False or None')


def read_named(
  content: Any, options: Options, target: str | int, regression: bool | None
) -> tuple[np.ndarray, np.ndarray, list[str], dict[str, Any]]:
  r"""Returns features [N, F], targets [N], notes, and the `columns` and `classes` of a `Dataset`.

  >>> read_named(b'a;b;y\n1,5;u;0\n2;v;1', Options(), 'y', None)[0].tolist()
  [[1.5, 1.0, 0.0], [2.0, 0.0, 1.0]]
  """
  layout = _layout(content, options, target)
  categorical = set(_find('categorical', options.categorical, layout.names))
  columns = cells.columns_of(layout, as_text=categorical)
  features, label, skipped = _select(columns, layout, target, options)
  notes = [f'target column {columns[label].key!r}', *layout.notes, *skipped]

  if regression and label in categorical:
    raise ValueError('categorical must not name the target if regression=True')

  # Parquet's categories and lists. The target keeps the classes of its values.
  declared = {i for i in features if layout.names[i] in layout.categories}
  few = {i for i in declared if len({*columns[i].values}) <= MAX_CATEGORIES}
  if many := sorted(layout.names[i] for i in declared - few):
    notes.append(f'too many categories for one-hot in {checks.brief(many)}')
  categorical |= few if options.version > 1 else set()
  scalars = [label] if options.version > 1 else [label, *features]
  as_text = categorical | {i for i in scalars if columns[i].values.ndim == 2}

  # The meaning of `1.234` depends on the other cells of the file.
  numeric = [i for i in (*features, label) if i not in categorical]
  decimal = options.decimal or cells.decimal_mark([columns[i] for i in numeric])
  if decimal == ',':
    if not layout.delimiter:
      raise ValueError('Parquet must not have decimal commas: store numbers')
    notes.append('decimal commas')
    as_text |= {i for i in numeric if columns[i].values.dtype.kind == 'f'}
  if any(isinstance(columns[i].codes, slice) for i in as_text):
    columns = cells.columns_of(layout, as_text=as_text)

  # Each column becomes numbers or stays text. Then incomplete examples go.
  complete = np.ones(len(layout.lines), bool)
  for i in (*features, label):
    column = columns[i]
    if i in categorical:
      values = column.values
      missing = (values == '') & (i == label)
    elif i == label:
      values, missing = _target(column, decimal, regression)
    else:
      values, missing = _feature(column, decimal)
    if options.missing == 'raise' or missing.all():
      _refuse_missing(column, missing, is_text=values.dtype == object)
    complete &= ~missing[column.codes]
    columns[i] = column._replace(values=values)
  if not complete.all():
    notes.append(
      f'dropped {np.sum(~complete):,} of {complete.size:,} rows with missing values'
    )

  # In the format of C4.5, which UCI uses, a period ends each row.
  last = columns[-1].values
  if not layout.names[-1] and all(str(x).endswith('.') for x in last):
    last[:] = [x[:-1] for x in last]
  is_guess = regression is None and label not in categorical
  used = [columns[i] for i in (label, *features)]
  return _encoded(used, complete, notes, is_guess)


def _encoded(
  columns: list[cells.Column], rows: Any, notes: list[str], is_guess: bool
) -> tuple[np.ndarray, np.ndarray, list[str], dict[str, Any]]:
  """Returns the result of `read_named` for the marked rows. The target is first."""
  label, *used = columns
  if encoded := [x.key for x in used if x.is_text]:
    notes.append(f'one-hot {checks.brief(encoded)}')
  notes += _spelling_notes(columns)
  targets = label.values[label.codes][rows]
  names = {'columns': (*(n for x in used for n in _names(x)), (label.key,))}
  if targets.dtype == object:
    notes[0] += f' with {checks.brief(sorted(set(targets)))}'
    # Sorting integers is faster, and keeps the order of the texts.
    targets = np.asarray(label.codes)[rows]
    names['classes'] = tuple(label.values[np.unique(targets)])
  if is_guess and targets.dtype.kind != 'f':
    _require_classes(label, len(np.unique(targets)))
  return _matrix(used, rows), targets, notes, names


def _names(x: cells.Column) -> list[tuple[Any, ...]]:
  """Names the features of a column. A shorter vector must not match a part of a longer one."""
  if x.values.ndim == 2:
    return [(f'{x.key}[{i}]',) for i in range(x.values.shape[1])]
  return [(x.key, text) for text in x.values] if x.is_text else [(x.key,)]


def _layout(content: Any, options: Options, target: Any) -> delimited.Layout:
  """Finds the table in a file, whose first bytes show its format."""
  of_text = (options.delimiter, options.header, options.skip_lines)
  if isinstance(content, bytes) and not content.startswith(b'PAR1\x15'):
    return delimited.layout(content, *of_text, options.version)
  if of_text != (None, None, 0):
    raise ValueError('Parquet takes no delimiter, header or skip_lines')
  return cells.parquet_layout(content, target)


def _find(option: str, wanted: Any, names: list[str]) -> list[int]:
  """Returns the numbers of the columns that an option names."""
  names = [name or str(i) for i, name in enumerate(names)]
  counts = collections.Counter(names)
  numbers = {name: i for i, name in enumerate(names)}
  found = []
  for key in wanted if isinstance(wanted, list | tuple | range) else [wanted]:
    if isinstance(key, str) and counts[key] > 1:
      raise ValueError(
        f'{option}: several columns are named {key!r}: give its number, from 0'
      )
    index = numbers.get(key) if isinstance(key, str) else key
    if type(index) is not int or not -len(names) <= index < len(names):
      raise ValueError(
        f'{option} must be one of {checks.brief(names)}, got {key!r}'
      )
    found.append(index % len(names))
  return found


def _select(
  columns: list[cells.Column],
  layout: delimited.Layout,
  target: str | int,
  options: Options,
) -> tuple[list[int], int, list[str]]:
  """Returns the columns of the features, that of the target, and notes."""
  names = list(layout.names)
  empty = {
    i
    for i, column in enumerate(columns)
    if not names[i] and column.is_text and not any(column.values)
  }
  while len(names) - 1 in empty:  # a delimiter at the end of each line
    names.pop()
  (label,) = _find('target', [target], names)
  dropped = set(_find('drop', options.drop, names))
  if target == -1 and options.version > 1:  # Arrow stores the index last.
    while label and _INDEX.fullmatch(names[label]):
      label -= 1

  notes = []
  if options.features is None:
    features = [i for i in range(len(names)) if i != label and i not in empty]
    for rank, i in enumerate(features.copy()):
      is_unnamed = re.fullmatch(r'Unnamed: 0(\.\d)?', names[i]) or (
        i == 0 and not names[i] and any(names)
      )
      is_index = rank < 2 and is_unnamed and columns[i].values.dtype.kind != 'f'
      if options.version > 1 and _is_index(columns[i], names, i):
        is_index = is_index or {*features} - dropped != {i}  # One must remain.
      if is_index:
        features.remove(i)
        notes.append(f'dropped the index in column {columns[i].key!r}')
  else:
    features = _find('features', options.features, names)
  if label in features or label in dropped:
    raise ValueError(
      f'features and drop must not name the target, column {columns[label].key!r}: '
      'remove it there, or set target'
    )
  features = [i for i in features if i not in dropped]
  if not features:
    raise ValueError(
      'a table must have a feature beside the target, got none: check delimiter and drop'
    )
  for i in [label] if options.features else [label, *features]:
    is_named = names[i] in layout.index or _COUNTER.fullmatch(names[i])
    if i != label and options.version > 2:
      _refuse_row_numbers(columns[i], bool(is_named or _ID.fullmatch(names[i])))
    if is_named or _counts_rows(columns[i]) or _is_index(columns[i], names, i):
      role = 'the target' if i == label else 'a feature unless you set drop'
      notes.append(f'column {columns[i].key!r} may be an index, but is {role}')
  return features, label, notes


def _is_index(column: cells.Column, names: list[str], i: int) -> bool:
  """Tells whether a tool has added column i to label the rows."""
  if _UNNAMED.fullmatch(names[i]) and column.values.dtype.kind != 'f':
    return bool(names[i]) or i < 4 and any(names) and not any(names[:i])
  is_counter = _COUNTER.fullmatch(names[i]) and _counts_rows(column)
  return bool(is_counter or _INDEX.fullmatch(names[i]))


def _counts_rows(column: cells.Column) -> bool:
  """Tells whether all values are integers that are too close to be distinct by chance."""
  x, n = column.values, len(column.lines)
  if column.is_text or x.ndim > 1 or float(x.max()) > max(n, n**2 / 10):
    return False
  return bool((x == abs(x.round())).all()) and len(np.unique(x)) == n


def _refuse_row_numbers(column: cells.Column, is_named: bool) -> None:
  """Refuses distinct integers that are named as identifiers, sorted, or close together."""
  x, n = column.values, len(column.lines)
  if column.is_text or x.ndim > 1 or n < 10 or len(np.unique(x)) < n:
    return
  x = x.astype(np.float64)
  is_sorted = abs(np.sign(np.diff(x)).sum()) == n - 1
  if arrays.is_whole(x) and (is_named or is_sorted or np.ptp(x) <= n**2 / 10):
    raise ValueError(
      f'column {column.key!r} numbers the rows, which can leak the target: '
      f'set drop=[{column.key!r}], or list it in features to keep it'
    )


def _feature(
  column: cells.Column, decimal: str
) -> tuple[np.ndarray, np.ndarray]:
  """Returns the values of a feature, and which of them are missing."""
  if column.values.ndim == 2:
    return column.values, np.isnan(column.values.max(1))
  numbers, missing, words = cells.parse(column, decimal)
  if not words.any():
    return numbers, missing
  if not (words | missing).all():
    column.refuse(words, f'is text among numbers: {column.remedy}')
  count = len(column.values)
  if _are_rare(count, len(column.lines)):
    problem = f'is one of {count:,} texts that hardly repeat'
    if all(x[:1] in '[{' for x in column.values):
      if (matrix := cells.vectors(column.values)) is not None:
        return _feature(column._replace(values=matrix), decimal)
      problem = 'and the other cells must be flat lists of equally many numbers'
    column.refuse(words, f'{problem}: {column.remedy}')
  # A missing category is a category of its own.
  return column.values, np.zeros_like(missing)


def _target(
  column: cells.Column, decimal: str, regression: bool | None
) -> tuple[np.ndarray, np.ndarray]:
  """Returns the values of the target, and which of them are missing."""
  values, missing, words = cells.parse(column, decimal)
  if words.any():
    if regression:
      column.refuse(words, 'must be a number, since regression=True')
    # Classes may mix integers and words, as in 1, 2, 3+.
    if values.dtype.kind == 'f':
      column.refuse(words, f'is text among numbers: {column.remedy}')
    values = column.values
  return values, missing


@functools.lru_cache(1024)
def _bare(text: str) -> str:
  """Returns a text without case, markup, spaces and the punctuation around it."""
  folded = unicodedata.normalize('NFKC', text).casefold()
  return _DECORATION.sub('', folded).strip('.,;:!?*_`"\'') or text


def _spelling_notes(columns: list[cells.Column]) -> list[str]:
  """Shows texts that look like one category. They stay apart, as `Aa` and `AA` must."""
  found = []
  for column in columns:
    spellings = collections.defaultdict(list)
    for text in column.values if column.is_text else ():
      spellings[_bare(text)].append(text)
    found += [(column, texts) for texts in spellings.values() if len(texts) > 1]
  if not found:
    return []
  shown = []
  for column, texts in found[:3]:
    places = [
      f'{text[:40]!r} (line {column.lines[column.first_row(column.values == text)]})'
      for text in texts[:3]
    ]
    shown.append(f'{" and ".join(places)} in column {column.key!r}')
  if len(found) > 3:
    shown.append(f'and {len(found) - 3:,} more')
  return [f'similar spellings are separate categories: {", ".join(shown)}']


def _require_classes(column: cells.Column, count: int) -> None:
  """Refuses a number of classes that suggests values, or the wrong column."""
  if count == 1 or _are_rare(count, len(column.lines)):
    kind = 'the only class' if count == 1 else f'one of {count:,} classes'
    column.refuse(
      np.ones(len(column.values), bool),
      f'would be {kind} in {len(column.lines):,} examples: '
      'set target, regression=True or regression=False',
    )


def _are_rare(categories: int, examples: int) -> bool:
  """Tells whether values are more like identifiers or measurements than categories."""
  return categories > min(max(20, examples / 3), max(8, 0.8 * examples))


def _refuse_missing(
  column: cells.Column, missing: np.ndarray, *, is_text: bool
) -> None:
  problem = "is a missing value: set missing='drop' to skip such rows"
  if missing.all():
    problem = f'is missing, like the whole column: set drop=[{column.key!r}]'
  elif is_text and all(column.values[missing]):
    problem += f', or categorical=[{column.key!r}] if it is a category'
  column.refuse(missing, problem)


def _matrix(columns: list[cells.Column], rows: np.ndarray) -> np.ndarray:
  """Returns the marked rows as float32 [N, F], with text one-hot in sorted order."""
  widths = [len(_names(x)) for x in columns]
  for column, width in zip(columns, widths, strict=True):
    if column.is_text and width > MAX_CATEGORIES:
      raise ValueError(
        f'column {column.key!r} must have at most {MAX_CATEGORIES:,} categories, '
        f'got {width:,}: set drop=[{column.key!r}]'
      )
  count = int(rows.sum())
  # Splitting and standardizing make copies, some in float64.
  checks.fits_in_memory(
    f'{count:,} examples of {sum(widths):,} features', 16 * count * sum(widths)
  )
  matrix = np.zeros((count, sum(widths)), np.float32)
  start = 0
  for column, width in zip(columns, widths, strict=True):
    if column.is_text:
      matrix[np.arange(count), start + np.asarray(column.codes)[rows]] = 1
    else:
      values = column.values[column.codes][rows].astype(np.float64)
      matrix[:, start : start + width] = values.reshape(count, width)
    start += width
  return matrix
